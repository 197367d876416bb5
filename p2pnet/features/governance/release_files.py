"""Verifies exported files against the release that they are said to be of."""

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

    A .safetensors file has the signed digest itself, so nothing is fetched. A directory has other
    names and layouts, or only an adapter: the release is exported again, which verifies it.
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
    """The `model_digest` of a .safetensors file; raises UsageError."""
    digest = hashlib.sha256()
    try:
        with safe_open(path, "numpy") as file:
            for name in sorted(file.keys()):
                hash_weights(digest, {name: file.get_tensor(name)})
    except (OSError, SafetensorError, TypeError, AttributeError) as error:  # numpy lacks dtypes
        raise UsageError(
            f"{path} cannot be verified ({error}): name a .safetensors file or a directory, as "
            "`p2pnet export` writes them"
        ) from None
    return digest.hexdigest()


def _difference(given: Path, exported: Path) -> str:
    """How a directory differs from an export, apart from its signature; "" if it does not."""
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
