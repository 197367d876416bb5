"""Verifies that exported files belong to a release."""

from __future__ import annotations

import asyncio
import filecmp
import hashlib
import os
from collections.abc import Mapping
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from safetensors import SafetensorError, safe_open
from safetensors.numpy import load_file

from p2pnet.api.async_network import AsyncNetwork
from p2pnet.client.exported_files import GGUF, SIGNATURE_FILE
from p2pnet.client.release_checks import signed_digest
from p2pnet.client.session import Session
from p2pnet.compute.quantization import BFLOAT16, INT4
from p2pnet.compute.state import hash_weights, model_digest
from p2pnet.data.splits import CARD
from p2pnet.errors import UsageError, file_errors
from p2pnet.from_torch.weight_names import has_all_weights, torch_names, vnode_names
from p2pnet.language.checkpoints.gguf_header import read_header
from p2pnet.language.checkpoints.license_files import license_file_names
from p2pnet.language.export.directory import INDEX
from p2pnet.language.export.earlier_versions import (
    is_earlier_file,
    is_earlier_gguf,
    later_files,
)
from p2pnet.language.export.gguf_writer import FILE_TYPES, main_format
from p2pnet.language.export.provenance import Provenance
from p2pnet.language.import_export import files_of
from p2pnet.language.models.config_json import CONFIG, parse_object

_UNSHARDED = "model.safetensors"
# Publishers edit the model card, and the Hugging Face Hub and `hf download` add the other files.
_NOT_COMPARED = (SIGNATURE_FILE, CARD, ".gitattributes")
_DOWNLOAD_METADATA = ".cache/huggingface/"


async def check_export(session: Session, release: AsyncNetwork, path: Path) -> None:
    """Raises UsageError unless a file or directory is what `export` writes for a release.

    A .safetensors file with all weights hashes to the signed digest, so nothing is downloaded. A
    directory or a GGUF file has other tensor names and layouts. It is compared with a fresh export,
    which is verified.
    """
    if path.suffix.lower() == GGUF or await asyncio.to_thread(path.is_dir):
        graph, options = await release.graph(), await asyncio.to_thread(_options_of, path)
        # A GGUF file's label does not tell int4's default mix of formats from a single format.
        may_be_mixed = graph.weights == INT4 and options.get("weights") == main_format(graph)
        if may_be_mixed and not await _difference_from_export(session, release, path, {}):
            return
        why = await _difference_from_export(session, release, path, options)
    else:
        digest, signed = await asyncio.to_thread(file_digest, path), signed_digest(release.info)
        why = "" if digest == signed else f"its model digest is {digest}, but {signed} was signed"
        if why and await _is_state_dict(release, path, digest):
            return
    if why:
        raise UsageError(f"{path} is not the release {release.name}: {why}")


async def _is_state_dict(release: AsyncNetwork, path: Path, digest: str) -> bool:
    """Whether a file with that `file_digest` has a release's weights under torch's names."""
    graph = await release.graph()
    if graph.tokenizer:
        return False
    if has_all_weights(graph):
        weights = vnode_names(graph, await asyncio.to_thread(load_file, path))
        if await asyncio.to_thread(model_digest, weights) != signed_digest(release.info):
            return False
    else:
        weights = await release.weights()
    return digest == await asyncio.to_thread(model_digest, torch_names(graph, weights))


async def _difference_from_export(
    session: Session, release: AsyncNetwork, path: Path, options: Mapping[str, Any]
) -> str:
    # Beside it, since the system's temporary directory may be in memory.
    folder = path.parent if os.access(path.parent, os.W_OK) else None
    with TemporaryDirectory(prefix=".p2pnet-", dir=folder) as directory:
        fresh = Path(directory) / f"release{path.suffix}"
        await release.export(fresh, **options)
        graph = await release.graph()
        stored = await files_of(session, graph)
        return await asyncio.to_thread(difference, path, fresh, graph.name, stored)


def file_digest(*paths: Path) -> str:
    """Returns the `model_digest` of a .safetensors file, or of shards; raises UsageError."""
    digest = hashlib.sha256()
    try:
        files: list[Any] = [safe_open(path, "numpy") for path in paths]
        by_name = {name: file for file in files for name in file.offset_keys()}
        for name in sorted(by_name):
            hash_weights(digest, {name: by_name[name].get_tensor(name)})
    except (OSError, SafetensorError, TypeError, AttributeError) as error:  # dtypes numpy lacks
        raise UsageError(
            f"{paths[0]} cannot be verified ({error}): name a .safetensors file or a directory, as "
            "`p2pnet export` writes them"
        ) from None
    return digest.hexdigest()


def _options_of(path: Path) -> dict[str, Any]:
    """The arguments of `export` that wrote a checkpoint; raises UsageError."""
    with file_errors(f"{path} cannot be read", as_=UsageError):
        if not path.is_dir():
            with path.open("rb") as file:
                type = read_header(file.read, str(path)).values.get("general.file_type")
            return {"weights": next((kind for kind in FILE_TYPES if FILE_TYPES[kind] == type), "")}
        if not (path / CONFIG).exists():
            return {}
        config = parse_object(CONFIG, (path / CONFIG).read_text("utf-8", "replace"))
    halved = config.get("dtype", config.get("torch_dtype")) == BFLOAT16
    return {"merge": True, "weights": BFLOAT16 if halved else ""}


def difference(given: Path, exported: Path, network: str, stored: Mapping[str, str]) -> str:
    """Describes how a checkpoint differs from an export, apart from `_NOT_COMPARED`; "" if equal.

    Args:
        network, stored: the name and the text files of the exported network.
    """
    if exported.is_file():
        is_same = filecmp.cmp(given, exported, shallow=False)
        return "" if is_same or is_earlier_gguf(given, exported, network) else "its contents differ"
    found, expected = _files(given), _files(exported)
    if not Provenance.of(stored).license_file:  # then publishers must add it
        found -= set(license_file_names(found - expected))
    expected -= later_files(found, expected, stored)
    if INDEX in expected and _UNSHARDED in found:  # as earlier versions wrote every model
        shards = {name for name in expected if name.endswith(".safetensors")}
        if file_digest(given / _UNSHARDED) != file_digest(*(exported / name for name in shards)):
            return f"{_UNSHARDED} differs"
        found, expected = found - {_UNSHARDED}, expected - {INDEX, *shards}
    for name in sorted(found | expected):
        if name not in found:
            return f"it lacks {name}"
        if name not in expected:
            return f"{name} does not belong to it"
        try:
            paths = given / name, exported / name
            if not (filecmp.cmp(*paths, shallow=False) or is_earlier_file(*paths, stored)):
                return f"{name} differs"
        except OSError as error:
            return f"{name} cannot be read ({error.strerror})"
    return ""


def _files(directory: Path) -> set[str]:
    paths = directory.rglob("*")
    names = {path.relative_to(directory).as_posix() for path in paths if path.is_file()}
    return {name for name in names if not name.startswith(_DOWNLOAD_METADATA)} - {*_NOT_COMPARED}
