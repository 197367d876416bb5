"""Reads checkpoints of language models: a directory as transformers saves it, or a GGUF file.

Tensors are read one at a time, so that a model larger than this machine's memory can be imported.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Any, Protocol

from p2pnet.errors import UsageError
from p2pnet.features.language.checkpoints import hub
from p2pnet.features.language.checkpoints.gguf import GgufFile
from p2pnet.features.language.checkpoints.safetensors_directory import Directory
from p2pnet.features.language.models.architecture import Source
from p2pnet.features.language.models.config_json import CONFIG
from p2pnet.hops.tensors import Array


class Checkpoint(Protocol):
    """A model on disk.

    Attributes:
        files: its small files, by name.
        config: its config.json.
        weights: how its weights are kept best, by the names of `kernels.quantization`.
    """

    weights: str
    files: dict[str, str]
    config: dict[str, Any]

    def locate(self, param: str, source: Source) -> Source:
        """Where this checkpoint has a parameter that transformers has in `source`."""

    def shape(self, tensor: str) -> tuple[int, ...] | None:
        """The shape of a tensor; None if there is no such tensor. Raises SpecError."""

    def read(self, tensor: str, part: int | None = None, columns: range | None = None) -> Array:
        """A tensor as float32; or one entry of its first dimension, or some of its last."""

    def kept_as(self, tensor: str, kind: str) -> str:
        """How a matrix is kept that could be `kind`, in a network with `weights`."""

    def packed(self, source: Source, kind: str) -> dict[str, Array] | None:
        """What `read` gives, as `p2pnet.vnode.quantization` has it, if the file
        has it just so.
        """

    def unread(self, tensors: Iterable[str]) -> list[str]:
        """The tensors of the text model that would be lost if only these were read."""


def open_checkpoint(path: Path) -> Checkpoint:
    """Opens a directory or a GGUF file, or a model on the Hugging Face hub by its name.

    Raises:
        UsageError: it is none of these, or cannot be read; says what to do.
        SpecError: its config is invalid.
    """
    path = path.expanduser()
    if hub.is_name(path):
        path = hub.download(path.as_posix())
    if path.is_dir():
        return Directory(path)
    if not path.exists():
        raise UsageError(
            f"there is no {path}: give the directory of a checkpoint (with config.json and "
            "*.safetensors), or a .gguf file"
        )
    if path.suffix == ".safetensors" or path.name == CONFIG:
        raise UsageError(f"{path} is one file of a checkpoint: give its directory, {path.parent}")
    return GgufFile(path)
