"""Opens a language model's checkpoint: a directory saved by transformers, or a GGUF file.

Tensors are read one at a time, so that a model larger than this machine's memory can be imported.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

from p2pnet.data.hub_cache import OnProgress
from p2pnet.errors import UsageError
from p2pnet.hops.tensors import Array
from p2pnet.language.checkpoints import hub
from p2pnet.language.checkpoints.gguf import GgufFile
from p2pnet.language.checkpoints.safetensors_directory import Directory
from p2pnet.language.models.architecture import Source
from p2pnet.language.models.config_json import CONFIG, parse_object


class Checkpoint(Protocol):
    """A model on disk.

    Attributes:
        files: its text files (configs, tokenizer), by name.
        config: its config.json.
        weights: the format in `compute.quantization` that best matches its weights, or "float32".
    """

    weights: str
    files: dict[str, str]
    config: dict[str, Any]

    def locate(self, param: str, source: Source) -> Source:
        """Translates a parameter's `source` in transformers' layout to this checkpoint's layout."""

    def shape(self, tensor: str) -> tuple[int, ...] | None:
        """A tensor's shape, or None if it does not exist. Raises SpecError."""

    def read(self, tensor: str, part: int | None = None, columns: range | None = None) -> Array:
        """Reads a tensor as float32: all of it, one index of dimension 0, or some columns."""

    def kept_as(self, tensor: str, kind: str) -> str:
        """The format to store a matrix in, if the network's is `weights` and the layer's `kind`."""

    def read_quantized(self, source: Source, kind: str) -> dict[str, Array] | None:
        """The tensor in the quantized format `kind`, or None if `read` must supply it."""

    def unread(self, tensors: Iterable[str]) -> list[str]:
        """The text model's tensors that would be lost if only `tensors` were read."""


@dataclass(frozen=True, slots=True)
class Preview:
    """What is known of a `Checkpoint` before its weights are downloaded."""

    config: dict[str, Any]
    weights: str


def preview_checkpoint(path: Path, ignored: Collection[str] = ()) -> Preview | None:
    """Describes a model on the hub; None if the weights at `path` need no download."""
    found = hub.preview(path.as_posix(), ignored) if hub.is_name(path.expanduser()) else None
    if found is None:
        return None
    files, weights = found
    return Preview(parse_object(CONFIG, files[CONFIG]), weights)


def checkpoint_path(path: Path, on_progress: OnProgress | None = None) -> Path:
    """Where a checkpoint is on this machine, after downloading it if `path` is a model's name."""
    path = path.expanduser()
    return hub.download(path.as_posix(), on_progress) if hub.is_name(path) else path


def open_checkpoint(path: Path) -> Checkpoint:
    """Opens a directory, a GGUF file, or a model on the Hugging Face Hub by its name.

    Raises:
        UsageError: the path is none of these, or cannot be read.
        SpecError: the config is invalid.
    """
    path = checkpoint_path(path)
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
