"""Building blocks for describing a checkpoint as a network and locating its weights. Sans-I/O."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from p2pnet.errors import SpecError
from p2pnet.hops.tensors import Array
from p2pnet.language.models.config_json import Config

PREFILL_CHUNK_TOKENS = 128  # per prefill chunk; the logits for all of them must fit in memory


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
        return self.scaled(array)

    def scaled(self, array: Array) -> Array:
        """Applies `plus` and `times`."""
        if self.plus or self.times != 1.0:
            array = ((array + self.plus) * self.times).astype(array.dtype)
        return array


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


@dataclass(frozen=True, slots=True)
class Design:
    """The network for a checkpoint.

    Attributes:
        spec: the network's spec, without a name.
        sources: by parameter, `VNODE.NAME`.
        unused: tensors that the checkpoint may have although the model ignores them.
        warning: a message for the user who imports it.
        fixed: nodes that are not trained, as their weights are constants in transformers, or copies
            of one tensor that must stay equal.
    """

    spec: dict[str, Any]
    sources: dict[str, Source]
    unused: tuple[str, ...] = ()
    warning: str = ""
    fixed: tuple[str, ...] = ()


class NetworkBuilder:
    """Collects a network's nodes, and the sources of their weights.

    Args:
        width: the size of the hidden state.
        eps, norm_type: of the nodes that `norm` adds.
        prefix: of the checkpoint's tensor names, except the LM head's.

    Attributes:
        group: the placement group of the nodes that are added next; "": none.
    """

    def __init__(
        self, config: Config, width: int, eps: float, norm_type: str = "RMSNorm", prefix: str = ""
    ) -> None:
        self.config, self.width, self.eps, self._norm_type = config, width, eps, norm_type
        self.nodes: list[dict[str, Any]] = []
        self.sources, self.group = Sources(prefix, "lm_head."), "ends"

    def add(self, id: str, type: str, config: Mapping[str, Any] = {}, *inputs: str) -> str:
        """Adds a node, whose input by default is the previous node; returns its id."""
        node: dict[str, Any] = {"id": id, "type": type, "config": config}
        node["inputs"] = list(inputs) or [self.nodes[-1]["id"]]
        self.nodes.append(node | {"group": self.group} if self.group else node)
        return id

    def embedding(self, id: str, rows: int, *inputs: str, type: str = "Embedding") -> str:
        """Adds an embedding table with vectors of the hidden size."""
        return self.add(id, type, {"num_embeddings": rows, "embedding_dim": self.width}, *inputs)

    def norm(self, id: str, *inputs: str, width: int = 0) -> str:
        """Adds the model's kind of normalization, by default over the hidden size."""
        config = {"normalized_shape": width or self.width, "eps": self.eps}
        return self.add(id, self._norm_type, config, *inputs)

    def linear(self, id: str, columns: int, rows: int, *inputs: str, bias: bool = False) -> str:
        """Adds a Linear from `columns` to `rows` features."""
        config = {"in_features": columns, "out_features": rows, "bias": bias}
        return self.add(id, "Linear", config, *inputs)

    def activation(self, id: str, name: str) -> str:
        """Adds an activation, by GatedMLP's name for it."""
        if name == "silu":
            return self.add(id, "SiLU")
        return self.add(id, "GELU", {"approximate": "tanh" if name == "gelu_tanh" else "none"})

    def lm_head(self, embedding: str, *, may_cap: bool = False) -> None:
        """Adds the LM head, tied to `embedding` if the config says so, and logit soft-capping."""
        capped = may_cap and self.config.get("final_logit_softcapping")
        if self.config.get("tie_word_embeddings"):
            self.group = "ends"
            self.add("lm_head", "TiedLinear")
            self.nodes[-1]["tied"] = embedding
        else:
            self.group = "head" if capped else ""
            self.linear("lm_head", self.width, self.config.whole("vocab_size"))
        if capped:
            self.add("logits", "SoftCap", {"cap": self.config.number("final_logit_softcapping", 0)})

    def centre_norms(self, inner: Sequence[str]) -> None:
        """Records that the checkpoint stores weight - 1 for all norm nodes and `inner` norms."""
        for norm in (*inner, *(node["id"] for node in self.nodes if node["type"] == "RMSNorm")):
            self.sources[f"{norm}.weight"] = Source(f"{self.sources.prefix}{norm}.weight", plus=1.0)

    def spec(self, longest: int, context: int, *, whole: bool = False) -> dict[str, Any]:
        """The spec of the frozen model. With `whole`, prefill is not chunked."""
        self._check_context(longest, context)
        chunk = (context or longest) if whole else min(PREFILL_CHUNK_TOKENS, max(longest, context))
        return {
            "inputs": {"tokens": {"shape": [chunk], "dtype": "int64"}},
            "nodes": self.nodes,
            "loss": {"id": "loss", "type": "CrossEntropyLoss", "config": {"class_dim": -1}},
            "optimizer": {"type": "SGD"},
            "trainable": False,
            "context": context or longest,
            "batch_max": 1,
        }

    def _check_context(self, longest: int, context: int) -> None:
        """YaRN extends the context, though model cards leave max_position_embeddings as it is."""
        for layer in (node["config"] for node in self.nodes):
            if layer.get("rope", "").startswith("yarn"):
                factor, original = layer["rope_scaling"][:2]
                longest = max(longest, factor * original)
        if context <= longest:
            return
        advice = "use a smaller --context"
        if not any(node["type"] == "PositionalEmbedding" for node in self.nodes):
            advice += ", or raise max_position_embeddings in config.json if the model can take more"
        raise SpecError(
            f"the model takes texts of up to {int(longest)} tokens, not {context}: {advice}"
        )
