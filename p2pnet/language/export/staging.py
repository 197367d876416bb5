"""Creates an exported file or directory completely or not at all."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from p2pnet.base.output_files import check_output
from p2pnet.base.units import format_size
from p2pnet.errors import ResourceError, UsageError, file_errors
from p2pnet.platforms import files


def check_unused(path: Path, *, is_file: bool = False, overwrite: bool = False) -> None:
    """Raises UsageError as `check_output` does. A directory must always be absent or empty."""
    if is_file and not path.is_dir():
        check_output(path, overwrite=overwrite)
    elif is_file:
        raise UsageError(f"{path} is a directory: give the name of a file")
    elif path.exists() and (not path.is_dir() or any(path.iterdir())):
        raise UsageError(f"{path} is not empty: give a new directory")


@contextmanager
def staged(
    path: Path, size_bytes: int = 0, *, is_file: bool = False, overwrite: bool = False
) -> Iterator[Path]:
    """Yields a temporary path, at which the caller creates what is then moved to `path`.

    Raises:
        UsageError: `path` is in use.
        ResourceError: it cannot be written, or its disk has less than `size_bytes` free.
    """
    check_unused(path, is_file=is_file, overwrite=overwrite)
    # An existing directory stays, since it may be a mount point or someone's working directory.
    folder = path if path.is_dir() else path.parent
    with file_errors(f"{path} cannot be written"):
        if not is_file:
            folder.mkdir(parents=True, exist_ok=True)
        if (free := shutil.disk_usage(folder).free) < size_bytes:
            raise ResourceError(
                f"{path} needs {format_size(size_bytes)}, but its disk has {format_size(free)} "
                "free: make room, or choose smaller --weights"
            )
        with TemporaryDirectory(".partial", ".p2pnet-", folder, ignore_cleanup_errors=True) as name:
            made = Path(name) / "export"
            yield made
            for file in filter(Path.is_file, Path(name).rglob("*")):
                with file.open("r+b") as opened:
                    files.sync_file(opened.fileno())
            if folder == path:
                _move_into(path, made)
            else:
                check_unused(path, is_file=is_file, overwrite=overwrite)
                files.replace(made, path)
        files.sync_folder(folder)


def write_beside(model: Path, suffix: str, text: str, *, overwrite: bool) -> Path:
    """Writes MODEL.SUFFIX. Raises OSError, or UsageError if it exists with another text."""
    path = model.with_name(f"{model.name}.{suffix}")
    if overwrite or not path.exists():
        path.write_bytes(text.encode())
    elif path.read_bytes() != text.encode():
        raise UsageError("another file has that name; export again with --overwrite")
    return path


def _move_into(directory: Path, made: Path) -> None:
    names = sorted(entry.name for entry in made.iterdir())
    for name in names:
        if (directory / name).exists():
            raise UsageError(f"{directory} is not empty: give a new directory")
    for name in names:
        files.replace(made / name, directory / name)
