"""Validates a component's inputs against the catalogue, for any sequence length.

torch alone is too lenient: it broadcasts, accepts a sample as a batch and ignores some targets, and
on a GPU an out-of-range index destroys the process's CUDA context.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from p2pnet.compute.state import Expected
from p2pnet.errors import MalformedError
from p2pnet.graph.catalogue.components import LOCAL_HEAD, TIED, find_component
from p2pnet.graph.catalogue.config import Config
from p2pnet.graph.catalogue.losses_and_optimizers import IGNORED, LOSSES
from p2pnet.graph.catalogue.shapes import ShapeError, Shapes, as_int

# Types whose input values must also be in range.
_OF_CLASSES = ("CrossEntropyLoss", "NLLLoss")
_OF_TOKENS = ("Embedding", "Lookup", "TokenEmbedding")
_RANGED = (*_OF_TOKENS, "PositionalEmbedding", *_OF_CLASSES, LOCAL_HEAD)


class InputValidator:
    """Validates the inputs of one component; errors name `vnode`."""

    def __init__(self, vnode: str, type: str, config: Config) -> None:
        self.vnode = vnode
        self.type = type
        self._config = config
        self._kind = None if type in LOSSES else find_component(vnode, type)
        self._selects = config.get("function") == "index_select"
        self._ranged = type in _RANGED or self._selects
        self._valid: object = None  # the shapes and dtypes of the last valid inputs

    def check(self, inputs: Sequence[Tensor], *, entry: int = 0, before: int = 0) -> None:
        """Raises MalformedError for inputs that the component, or its tied entry, does not support.

        `before` is the number of earlier tokens in the sequence.
        """
        signature = (entry, [(tensor.shape, tensor.dtype) for tensor in inputs])
        if signature == self._valid:
            return
        first = inputs[0]
        alike = all(tensor.ndim and len(tensor) == len(first) for tensor in inputs)
        if not alike or not len(first):
            raise self.misfit(inputs)
        shapes = tuple(tuple(tensor.shape[1:]) for tensor in inputs)
        try:
            expected = self._dtypes(shapes, entry)
        except ShapeError:
            raise self.misfit(inputs) from None
        given = [tensor.dtype for tensor in inputs]
        if given != expected and (expected or not {*given} <= {torch.float32, torch.int64}):
            raise self.misfit(inputs)
        config = self._config
        if self.type in _OF_TOKENS and not entry:
            self._check_range(inputs[-1], as_int(config["num_embeddings"]), "tokens")
        elif self._selects:
            self._check_range(inputs[1][0].float(), first.shape[as_int(config["dim"])], "indices")
        elif self.type == LOCAL_HEAD and expected[1] == torch.int64:
            classes = inputs[1][inputs[1] != IGNORED]
            self._check_range(classes, as_int(config["out_features"]), "classes")
        elif self.type in _OF_CLASSES:
            classes = inputs[1][inputs[1] != as_int(config["ignore_index"])]
            self._check_range(classes, first.shape[as_int(config["class_dim"])], "classes")
        elif self.type == "PositionalEmbedding":
            places, tokens = as_int(config["num_embeddings"]), before + first.shape[1]
            if tokens > places:
                raise MalformedError(
                    f"{self.vnode} supports {places} tokens, but the sequence now has {tokens}"
                )
        if not self._ranged:
            self._valid = signature

    def check_learnable(self, inputs: Sequence[Tensor]) -> None:
        """Raises MalformedError for valid inputs that cannot be trained with."""
        first = inputs[0]
        if self.type.startswith("BatchNorm") and first.numel() == first.shape[1]:
            raise MalformedError(
                f"{self.vnode} ({self.type}) got one value per channel, which has no variance: "
                "use larger batches or fewer micro_batches, and leave out a last batch that is "
                "too small"
            )

    def misfit(self, inputs: Sequence[Tensor]) -> MalformedError:
        """The error for unsupported inputs."""
        given = " and ".join(str(dtype_and_shape(tensor)) for tensor in inputs[:8])
        return MalformedError(f"{self.vnode} ({self.type}) cannot take {given}")

    def _dtypes(self, shapes: Shapes, entry: int) -> list[torch.dtype]:
        """The required dtypes for inputs of these shapes; empty if float32 and int64 both work.

        Raises ShapeError for unsupported shapes.
        """
        if self._kind is None:
            shape, dtype = LOSSES[self.type].target(self._config, shapes[0])
            if shapes[1:] != (shape,):
                raise ShapeError("another target")
            return [torch.float32, getattr(torch, dtype)]
        kind = TIED if entry else self._kind
        if not 0 <= len(shapes) - kind.inputs <= kind.optional_inputs + kind.adapted:
            raise ShapeError("another number of inputs")
        kind.shape(self._config, shapes)
        if self.type == LOCAL_HEAD:
            classes = self._config["loss"] == "CrossEntropyLoss"
            return [torch.float32, torch.int64 if classes else torch.float32]
        if len(kind.dtypes) > 1:
            return []
        return [getattr(torch, kind.dtypes[0])] * len(shapes)

    def _check_range(self, numbers: Tensor, count: int, what: str) -> None:
        if not numbers.numel():
            return
        low, high = numbers.min().item(), numbers.max().item()
        if not (low > -1 and high < count):  # floats are truncated, and may be NaN
            raise MalformedError(
                f"{self.vnode} got {what} {low:.15g} to {high:.15g}, but it has {count} {what}: "
                f"use 0 to {count - 1}"
            )


def dtype_and_shape(tensor: Tensor) -> Expected:
    return Expected(str(tensor.dtype).removeprefix("torch."), tuple(tensor.shape))
