"""Verifies that exported files belong to a release."""

from __future__ import annotations

import asyncio
import filecmp
import hashlib
from pathlib import Path
from tempfile import TemporaryDirectory

from safetensors import SafetensorError, safe_open

from p2pnet.client.extensions.release_signing import SIGNATURE_FILE
from p2pnet.client.network import AsyncNetwork
from p2pnet.client.release_checks import signed_digest
from p2pnet.errors import UsageError
from p2pnet.vnode.state import hash_weights


async def check_export(release: AsyncNetwork, path: Path) -> None:
    """Raises UsageError unless a file or directory is what `export` writes for a release.

    A .safetensors file hashes to the signed digest, so nothing is downloaded. A directory has other
    tensor names and layouts, or only an adapter. It is compared with a fresh export, which is
    verified.
    """
    if await asyncio.to_thread(path.is_dir):
        with TemporaryDirectory(prefix="p2pnet-") as directory:
            await release.export(directory)
            why = await asyncio.to_thread(_difference, path, Path(directory))
    else:
        digest, signed = await asyncio.to_thread(file_digest, path), signed_digest(release.info)
        why = "" if digest == signed else f"its model digest is {digest}, but {signed} was signed"
    if why:
        raise UsageError(f"{path} is not the release {release.name}: {why}")


def file_digest(path: Path) -> str:
    """Returns the `model_digest` of a .safetensors file; raises UsageError."""
    digest = hashlib.sha256()
    try:
        with safe_open(path, "numpy") as file:
            for name in sorted(file.keys()):
                hash_weights(digest, {name: file.get_tensor(name)})
    except (OSError, SafetensorError, TypeError, AttributeError) as error:  # dtypes numpy lacks
        raise UsageError(
            f"{path} cannot be verified ({error}): name a .safetensors file or a directory, as "
            "`p2pnet export` writes them"
        ) from None
    return digest.hexdigest()


def _difference(given: Path, exported: Path) -> str:
    """Describes how a directory differs from an export, ignoring its signature; "" if equal."""
    found, expected = _files(given) - {SIGNATURE_FILE}, _files(exported)
    for name in sorted(found | expected):
        if name not in found:
            return f"it lacks {name}"
        if name not in expected:
            return f"{name} does not belong to it"
        try:
            if not filecmp.cmp(given / name, exported / name, shallow=False):
                return f"{name} differs"
        except OSError as error:
            return f"{name} cannot be read ({error.strerror})"
    return ""


def _files(directory: Path) -> set[str]:
    paths = directory.rglob("*")
    return {path.relative_to(directory).as_posix() for path in paths if path.is_file()}
