"""Compiles the network that importing a checkpoint would create, without reading its weights."""

from __future__ import annotations

from pathlib import Path

from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.spec import load_spec
from p2pnet.language.checkpoints import hub, model_files
from p2pnet.language.checkpoints.checkpoint import open_checkpoint
from p2pnet.language.import_export import with_local_files
from p2pnet.language.models.config_json import CONFIG, parse_object
from p2pnet.language.models.families import design


def outline(path: Path, context: int) -> CompiledGraph:
    """The frozen network for a directory, a GGUF file or a model on the hub, with its tokenizer.

    Args:
        context: the context length in tokens; 0: the model's own.

    Raises:
        UsageError: the path is none of these, or cannot be read.
        SpecError: the model is not supported.
    """
    path = path.expanduser()
    if not hub.is_name(path):
        files, weights = _read(path)
    elif ".gguf" in path.name:
        files, weights = hub.describe_gguf(path.as_posix())
    else:
        files, weights = model_files.describe(hub.download_text_files(path.as_posix()))
    spec = design(parse_object(CONFIG, files[CONFIG]), context).spec
    return with_local_files(load_spec({"name": "model", "weights": weights, **spec}), files)


def _read(path: Path) -> tuple[dict[str, str], str]:
    """A checkpoint's text files and the format of its weights, which a directory may lack."""
    if not path.is_dir() or any(path.glob("*.safetensors")):
        checkpoint = open_checkpoint(path)
        return checkpoint.files, checkpoint.weights
    return model_files.describe(path)
