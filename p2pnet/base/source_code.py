"""Keeps a long-running process on the version of p2pnet that it started with.

Many modules are imported lazily. If pip or `git pull` has replaced the files by then, new modules
would run against old ones. So the process keeps a copy of the source in memory.
"""

from __future__ import annotations

import hashlib
import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import spec_from_file_location
from pathlib import Path
from types import CodeType, ModuleType

_PACKAGE = Path(__file__).absolute().parents[1]


@cache
def pin() -> str:
    """Makes later imports use the source as it is now; returns its `installed_build` digest."""
    sources = _read()
    pending = {name: source for name, source in sources.items() if name not in sys.modules}
    sys.meta_path.insert(0, _Finder(pending))
    return _digest(sources)


def installed_build() -> str:
    """A digest of the source code that is on disk now."""
    return _digest(_read())


def installed_stamp() -> list[tuple[str, int, int]]:
    """A cheap fingerprint (paths, mtimes, sizes) that changes whenever `installed_build` does."""
    stamp = []
    for path in _files():
        with suppress(OSError):  # it is being replaced
            status = os.stat(path)
            stamp.append((path, status.st_mtime_ns, status.st_size))
    return stamp


def _files() -> Iterator[str]:
    for folder, folders, names in os.walk(_PACKAGE):
        folders[:] = sorted(name for name in folders if name != "__pycache__")
        yield from (os.path.join(folder, name) for name in sorted(names) if name.endswith(".py"))


def _read() -> dict[str, tuple[str, bytes]]:
    """Path and source of each module, by name."""
    sources = {}
    for path in _files():
        name = path[len(str(_PACKAGE)) : -len(".py")].replace(os.sep, ".")
        with suppress(OSError), open(path, "rb") as file:
            sources[_PACKAGE.name + name.removesuffix(".__init__")] = path, file.read()
    return sources


def _digest(sources: Mapping[str, tuple[str, bytes]]) -> str:
    digest = hashlib.sha256()
    for name, (_, stored) in sources.items():
        source = stored.replace(b"\r\n", b"\n")  # Git for Windows checks out CRLF
        digest.update(f"{name} {len(source)}\n".encode() + source)
    return digest.hexdigest()[:16]


class _Finder(MetaPathFinder):
    def __init__(self, sources: Mapping[str, tuple[str, bytes]]) -> None:
        self._sources = sources

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if fullname not in self._sources:
            return None
        file, source = self._sources[fullname]
        return spec_from_file_location(fullname, file, loader=_Loader(fullname, file, source))


class _Loader(SourceFileLoader):
    def __init__(self, fullname: str, path: str, source: bytes) -> None:
        super().__init__(fullname, path)
        self._source = source

    def get_code(self, fullname: str) -> CodeType | None:
        with suppress(OSError):
            if self.get_data(self.path) == self._source:
                return super().get_code(fullname)  # from cached bytecode
        return compile(self._source, self.path, "exec", dont_inherit=True)
