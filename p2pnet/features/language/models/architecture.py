"""Building blocks for describing a checkpoint as a network and locating its weights. Sans-I/O."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from p2pnet.errors import SpecError, UsageError
from p2pnet.features.language.models.config_json import Config

PART_TOKENS = 128  # per prefill chunk; the logits for all of them must fit in memory
Array = np.ndarray[Any, np.dtype[Any]]


@dataclass(frozen=True, slots=True)
class Source:
    """Where a parameter is within a checkpoint's tensor.

    Attributes:
        part: its index in the first dimension, as for an expert; None: the whole tensor.
        turned: whether the tensor is transposed.
        begin, step: its first row and the stride, in a fused tensor; None: all rows.
        plus, times: the parameter is (tensor + plus) * times.
        columns: its columns; None: all.
    """

    tensor: str
    turned: bool = False
    begin: int | None = None
    plus: float = 0.0
    times: float = 1.0
    part: int | None = None
    step: int = 1
    columns: range | None = None

    def fits(self, whole: Sequence[int], shape: Sequence[int]) -> bool:
        """Whether a tensor of shape `whole` contains a parameter of this shape."""
        found = tuple(whole) if self.part is None else tuple(whole[1:])
        found = tuple(reversed(found)) if self.turned else found
        if self.columns is not None and len(found) == 2:
            found = found[0], len(range(found[1])[self.columns.start : self.columns.stop])
        if self.begin is None or not found:
            return found == tuple(shape)
        rows = len(range(self.begin, found[0], self.step))
        return rows >= shape[0] and found[1:] == tuple(shape[1:])

    def taken(self, array: Array, rows: int) -> Array:
        """Extracts the parameter from an array already reduced to `part` and `columns`."""
        array = array.T if self.turned and array.ndim == 2 else array
        if self.begin is not None:
            array = array[self.begin :: self.step][:rows]
        if self.plus or self.times != 1.0:
            array = ((array + self.plus) * self.times).astype(array.dtype)
        return array


def whole_tensors(params: Sequence[tuple[Source, Array]]) -> dict[str, Array]:
    """Reassembles a checkpoint's tensors from parameters, reversing `Source.taken`.

    Raises:
        UsageError: copies of one tensor differ.
    """
    parts: dict[str, dict[int | None, list[tuple[Source, Array]]]] = {}
    for source, array in params:
        parts.setdefault(source.tensor, {}).setdefault(source.part, []).append((source, array))
    return {
        name: _joined(each[None])
        if None in each
        else np.stack([_joined(each[number]) for number in range(len(each))])
        for name, each in parts.items()
    }


def _joined(rows: Sequence[tuple[Source, Array]]) -> Array:
    first, one = rows[0]
    if any(source == first and not np.array_equal(array, one) for source, array in rows[1:]):
        raise UsageError(
            f"training has changed the layers' copies of {first.tensor} differently, but a "
            "checkpoint has only one: export the weights with --output weights.safetensors"
        )
    if first.columns is not None:
        ordered = sorted(rows, key=lambda row: min(row[0].columns or ()))
        return np.concatenate([array for _, array in ordered], axis=1)
    size = max((source.begin or 0) + (len(array) - 1) * source.step + 1 for source, array in rows)
    whole = np.zeros((size, *one.shape[1:]), one.dtype)
    for source, array in rows:
        begin = source.begin or 0
        whole[begin : begin + len(array) * source.step : source.step] = (
            array / source.times - source.plus
        )
    return np.ascontiguousarray(whole.T if first.turned and whole.ndim == 2 else whole)


class Sources(dict[str, Source]):
    """Sources by parameter. The default is the same name with a prefix, which the head lacks."""

    def __init__(self, prefix: str, head: str) -> None:
        super().__init__()
        self.prefix, self._head = prefix, head

    def __missing__(self, param: str) -> Source:
        return Source(param if param.startswith(self._head) else self.prefix + param)

    def join(self, node: str, tensor: str, sizes: Mapping[str, int]) -> None:
        """Records that some layers' weights are consecutive rows of one fused tensor."""
        begin = 0
        for layer, rows in sizes.items():
            whole = f"{self.prefix}{node}.{tensor}.weight"
            self[f"{node}.{layer}.weight"] = Source(whole, begin=begin)
            begin += rows

    def centre(self, norms: Sequence[str]) -> None:
        """Records that these norms are zero-centered: the checkpoint stores weight - 1."""
        for norm in norms:
            self[f"{norm}.weight"] = Source(f"{self.prefix}{norm}.weight", plus=1.0)


@dataclass(frozen=True, slots=True)
class Design:
    """The network for a checkpoint.

    Attributes:
        spec: the network's spec, without a name.
        sources: by parameter, `VNODE.NAME`.
        unused: tensors that the checkpoint may have although the model ignores them.
        warning: a message for the user who imports it.
    """

    spec: dict[str, Any]
    sources: dict[str, Source]
    unused: tuple[str, ...] = ()
    warning: str = ""


def activation(name: str) -> tuple[str, dict[str, Any]]:
    """The component type and config for one of GatedMLP's activation names."""
    if name == "silu":
        return "SiLU", {}
    return "GELU", {"approximate": "tanh" if name == "gelu_tanh" else "none"}


def spec_of(
    nodes: list[dict[str, Any]], longest: int, context: int, *, whole: bool = False
) -> dict[str, Any]:
    """The spec of a frozen language model. With `whole`, prefill is not chunked."""
    if context > longest:
        raise SpecError(f"the model takes texts of up to {longest} tokens, not {context}")
    part = (context or longest) if whole else min(PART_TOKENS, longest)
    return {
        "inputs": {"tokens": {"shape": [part], "dtype": "int64"}},
        "nodes": nodes,
        "loss": {"id": "loss", "type": "CrossEntropyLoss", "config": {"class_dim": -1}},
        "optimizer": {"type": "SGD"},
        "trainable": False,
        "context": context or longest,
        "batch_max": 1,
    }


def head(tied: bool, embedding: str, words: Mapping[str, int]) -> dict[str, Any]:
    """The LM head, which computes the logits; if `tied`, with the embedding's weight."""
    if tied:
        return {"id": "lm_head", "type": "TiedLinear", "tied": embedding, "group": "ends"}
    width, size = words["embedding_dim"], words["num_embeddings"]
    config = {"in_features": width, "out_features": size, "bias": False}
    return {"id": "lm_head", "type": "Linear", "config": config}


def capped(last: dict[str, Any], config: Config) -> list[dict[str, Any]]:
    """The last layer, followed in the same group by logit soft-capping if the model has it."""
    if not config.get("final_logit_softcapping"):
        return [last]
    group = {"group": last.get("group", "head")}
    cap = {"cap": config.number("final_logit_softcapping", 0.0)}
    return [last | group, {"id": "logits", "type": "SoftCap", "config": cap, **group}]
