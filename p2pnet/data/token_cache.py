"""Keeps tokenized data in the data dir, so that it is tokenized once.

An entry is a token file, named by the digest of what determines its content. It is written as
`.NAME`, under a lock that makes a second run wait for the first, and then renamed. Deleting an
entry is always safe: runs that use it have it open.
"""

from __future__ import annotations

import hashlib
import json
import logging
import os
import shutil
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import IO, Any

from p2pnet.base import clock
from p2pnet.base.current_work import StatusLine, WorkStatus, doing
from p2pnet.base.datadir import open_locked
from p2pnet.base.source_code import installed_build
from p2pnet.base.tasks import cancellable, check_cancelled
from p2pnet.base.units import format_duration, format_size
from p2pnet.base.waits import waiting
from p2pnet.data.token_samples import Array, TokenFile, TokenWriter
from p2pnet.data.token_shards import TOKENS_BYTES_MAX, too_large
from p2pnet.errors import MalformedError, ResourceError
from p2pnet.platforms import files

log = logging.getLogger(__name__)

TOKEN_CACHE_BYTES_MAX = 16 << 30  # of entries but the newest; less if less is free on the disk
CACHED_ENTRIES_MAX = 64
REPORT_S, REPORT_MAX_S = 2.0, 60.0
FORECAST_BYTES = 16 << 20  # enough tokens to extrapolate from
FORECAST_MARGIN = 1.25
_LOCK_POLL_S = 0.2
_build = cache(installed_build)  # a process keeps its code if p2pnet is upgraded


class CacheWriter(TokenWriter):
    """A writer that reports its progress, and refuses early what will be too large."""

    def __init__(self, vocabulary: int, file: IO[bytes] | None, what: str) -> None:
        super().__init__(vocabulary, file)
        self._what = what
        self._folder = Path(file.name).parent if file else Path(tempfile.gettempdir())
        self._free_bytes = shutil.disk_usage(self._folder).free
        self._began = clock.now()
        self._due = self._began + REPORT_S
        self._share = 0.0

    def add(
        self, tokens: Sequence[int] | Array, mask: Sequence[bool] | Array | None = None
    ) -> bool:
        """See `TokenWriter`. Also raises as `progress`."""
        self.progress(self._share)
        return super().add(tokens, mask)

    def progress(self, share: float) -> None:
        """Records which share of the input, 0 to 1, has been read.

        Raises:
            UsageError, ResourceError: the tokens will exceed the size limit, or the disk.
        """
        self._share = share
        check_cancelled()
        if self.size_bytes >= FORECAST_BYTES:
            self._check_size(self.size_bytes / (share or 1))
        if (now := clock.now()) >= self._due and not StatusLine.is_on:
            self._due = now + min(now - self._began, REPORT_MAX_S)
            log.warning("%s", self.status().text)

    def status(self) -> WorkStatus:
        """The progress, with an estimate of the time left."""
        share = self._share
        left_s = (clock.now() - self._began) * (1 - share) / (share or 1)
        rest = f", {share:.0%}, {format_duration(left_s)} left" if share else ""
        return WorkStatus(f"tokenizing {self._what}: {self.tokens:,} tokens{rest}", share or None)

    def _check_size(self, expected_bytes: float) -> None:
        at_least = max(self.size_bytes, expected_bytes / FORECAST_MARGIN)
        if at_least > min(TOKENS_BYTES_MAX, self._free_bytes):
            what = f"the tokens of {self._what} will take about {format_size(int(expected_bytes))}"
            if at_least > TOKENS_BYTES_MAX:
                raise too_large(what)
            raise ResourceError(
                f"{what}, but {self._folder} has {format_size(self._free_bytes)} free: make room, "
                "or choose a --data-dir on another disk"
            )


def file_identity(path: Path) -> list[Any]:
    """What changes whenever a file's content does, as a part of a key. Raises OSError."""
    status = path.stat()
    return [status.st_dev, status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns]


async def cached(
    folder: Path | None, key: Any, vocabulary: int, fill: Callable[[CacheWriter], Any], what: str
) -> TokenFile:
    """Returns the samples that `fill` adds, in another thread, unless the cache has them already.

    Args:
        folder: the cache; None to keep nothing.
        key: a JSON value that determines the samples, together with p2pnet's source code.
        fill: returns the file's `notes`.
        what: names the data in messages.

    Raises:
        UsageError, ResourceError: see `CacheWriter`.
    """
    name = hashlib.sha256(json.dumps([_build(), vocabulary, key]).encode()).hexdigest()

    def write(file: IO[bytes] | None) -> TokenFile:
        writer = CacheWriter(vocabulary, file, what)
        with doing(writer.status):
            return writer.finish(fill(writer))

    try:
        if folder is None:
            return await cancellable(write, None)
        return await cancellable(_entry, folder / name, write, what)
    except OSError as error:
        raise ResourceError(
            f"the tokens of {what} cannot be written to {folder or tempfile.gettempdir()} "
            f"({error.strerror}): make room, or choose another --data-dir"
        ) from None


def _entry(path: Path, write: Callable[[IO[bytes]], TokenFile], what: str) -> TokenFile:
    """Opens an entry, after writing it if no other run has."""
    partial = path.with_name(f".{path.name}")
    with waiting(f"another run to tokenize {what}") as wait:
        while (found := _open(path)) is None:
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            if (file := open_locked(partial)) is not None:
                wait.end()
                return _write(path, file, write)
            time.sleep(_LOCK_POLL_S)
            check_cancelled()
    return found


def _write(path: Path, file: IO[bytes], write: Callable[[IO[bytes]], TokenFile]) -> TokenFile:
    try:
        if (found := _open(path)) is not None:  # the other run finished just before we locked
            _discard(file)
            return found
        _evict(path.parent)
        file.truncate(file.seek(0))
        found = write(file)
        files.sync_file(file.fileno())
        files.replace(file.name, path)
    except BaseException:
        _discard(file)
        raise
    return found


def _open(path: Path) -> TokenFile | None:
    """Opens an entry, and marks it as used; None if it is missing or damaged."""
    try:
        found = TokenFile(path.open("rb"))
    except (FileNotFoundError, MalformedError):
        return None
    with suppress(OSError):  # it was just evicted, or the cache is read-only
        os.utime(path)
    return found


def _discard(file: IO[bytes]) -> None:
    with suppress(OSError):  # closing flushes, which fails again on a full disk
        try:
            os.unlink(file.name)
        finally:
            file.close()


def _evict(folder: Path) -> None:
    """Deletes what killed runs have left, and the least recently used entries beyond the limits."""
    entries = []
    for path in folder.iterdir():
        with suppress(OSError):  # another run is evicting too
            if len(path.name) == 64:
                entries.append((path.stat().st_mtime_ns, path.stat().st_size, path))
            elif path.name.startswith(".") and len(path.name) == 65 and (file := open_locked(path)):
                _discard(file)
    kept_bytes = sum(size for _, size, _ in entries)
    room_bytes = min(TOKEN_CACHE_BYTES_MAX, (shutil.disk_usage(folder).free + kept_bytes) // 2)
    for number, (_, size, path) in enumerate(sorted(entries, reverse=True), 1):
        if (room_bytes := room_bytes - size) < 0 or number >= CACHED_ENTRIES_MAX:
            with suppress(PermissionError):  # Windows keeps an entry that a run has open
                path.unlink(missing_ok=True)
