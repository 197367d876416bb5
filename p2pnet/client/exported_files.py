"""The files that `export` writes, and its result."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Self

from p2pnet.compute.state import model_digest
from p2pnet.hops.tensors import Array

ONNX, GGUF = ".onnx", ".gguf"
FILE_SUFFIXES = (".safetensors", ".npz", ".pt", ".pth", ONNX)
SIGNATURE_FILE = "model.sig"  # the signature's name inside an exported directory


class Exported(dict[str, Array]):
    """The weights that `export` has written, by VNODE.PARAM.

    Those of a checkpoint directory are memory-mapped from its files. For GGUF and bfloat16, which
    numpy cannot map, it is empty.

    Attributes:
        tensors: their number.
        model_digest: of the weights that they were made from, before merging or rounding.
        modelfile: for `ollama create`; it is written beside the GGUF file of a chat model.
    """

    modelfile: Path | None = None

    def __init__(self, weights: Mapping[str, Array], tensors: int, model_digest: str) -> None:
        super().__init__(weights)
        self.tensors, self.model_digest = tensors, model_digest

    @classmethod
    def of(cls, weights: Mapping[str, Array]) -> Self:
        return cls(weights, len(weights), model_digest(weights))


def signature_path(path: Path) -> Path:
    """Returns the path of the signature for an exported file or directory."""
    return path / SIGNATURE_FILE if path.is_dir() else path.with_name(f"{path.name}.sig")
