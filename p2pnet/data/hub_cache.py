"""Downloads files into the standard cache of the Hugging Face hub, resuming partial ones.

huggingface_hub's own downloads do not resume after a kill. Measured with 64 MiB, killed at 40:
version 2.8.0 fetches all 64 again, and leaves the 40 on the disk; 1.1.0 still fetched only the
other 24, as this module does. Nor can another thread stop them.

So the library only makes the requests, with the user's token, proxy and offline mode. The cache's
layout ("Understand caching" in its documentation) and locks are shared with other programs.
Functions raise the library's errors, which `p2pnet.data.hub.hub_errors` explains.
"""

from __future__ import annotations

import hashlib
import os
import queue
import re
import shutil
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path, PureWindowsPath
from typing import Any, BinaryIO, Literal

from p2pnet.base.datadir import write_shared
from p2pnet.base.tasks import check_cancelled
from p2pnet.base.units import format_size
from p2pnet.data.retries import with_retries
from p2pnet.errors import ResourceError, UsageError
from p2pnet.platforms import files

OnProgress = Callable[[int, int], object]  # takes the downloaded and the total bytes

FILES_AT_ONCE = 4
LOCK_TIMEOUT_S = 600.0  # without progress of the program that has the lock
HTTP_BYTES_MAX = 50 * 10**9  # the hub serves larger files only by its Xet protocol
_CACHE_POLL_S = 0.1
_SHA256 = re.compile("[0-9a-f]{64}")


@dataclass(frozen=True, slots=True)
class Repository:
    """A model or dataset on the hub, named `owner/name`, and its place in the cache."""

    kind: Literal["model", "dataset"]
    name: str

    @property
    def folder(self) -> Path:
        from huggingface_hub import constants

        cache = Path(constants.HF_HUB_CACHE).expanduser().absolute()
        return cache / f"{self.kind}s--{self.name.replace('/', '--')}"

    def path(self, commit: str, file: str = "") -> Path:
        """Where a commit's snapshot, or a file of it, is once it has been downloaded."""
        return _inside(self.folder / "snapshots", f"{commit}/{file}")

    def cached_commit(self, revision: str) -> str:
        """The commit that a revision last stood for; "" if the cache has none of its files."""
        commit = revision
        with suppress(OSError):
            commit = self._ref(revision).read_text(encoding="utf-8").strip()
        return commit if commit and self.path(commit).is_dir() else ""

    def remember(self, revision: str, commit: str) -> None:
        """Records a revision's commit, by which programs find its files while they are offline."""
        if self.cached_commit(revision) != commit:
            with suppress(OSError, ResourceError):  # a shared cache may be read-only
                self._ref(revision).parent.mkdir(parents=True, exist_ok=True)
                write_shared(self._ref(revision), commit.encode())

    def partial_bytes(self, etag: str = "") -> int:
        """The size of the unfinished downloads: of all files, or of the one with this ETag."""
        total = 0
        for path in (self.folder / "blobs").glob(f"{etag}*.incomplete"):
            with suppress(FileNotFoundError):  # another program has just finished it
                total += path.stat().st_size
        return total

    @contextmanager
    def request(self, revision: str | None, file: str, start: int = 0) -> Iterator[Any]:
        """Yields the streamed response for a file from `start` on, which a server may ignore."""
        from huggingface_hub import constants, get_session
        from huggingface_hub.utils import (  # type: ignore[attr-defined]
            build_hf_headers,
            hf_raise_for_status,
        )

        headers = {**build_hf_headers(), "Accept-Encoding": "identity"}
        if start:
            headers["Range"] = f"bytes={start}-"
        with get_session().stream(
            "GET",
            self.url(revision, file),
            headers=headers,
            follow_redirects=True,  # the client drops the token if they lead to another host
            timeout=constants.HF_HUB_DOWNLOAD_TIMEOUT,
        ) as response:
            hf_raise_for_status(response)
            yield response

    def url(self, revision: str | None, file: str) -> str:
        from huggingface_hub import hf_hub_url

        return hf_hub_url(self.name, file, repo_type=self.kind, revision=revision)

    def _ref(self, revision: str) -> Path:
        return _inside(self.folder / "refs", revision or "main")


def _inside(folder: Path, name: str) -> Path:
    """The path for a name that a server chose. Raises UsageError if it leaves the folder."""
    parsed = PureWindowsPath(name)  # which has the separators of all systems
    if parsed.anchor or ".." in parsed.parts:
        raise UsageError(f"{name[:200]!r} is not a valid name on the hub: use another repository")
    return folder / name


def fetch(repo: Repository, commit: str, sizes: Mapping[str, int], on_progress: OnProgress) -> None:
    """Downloads the files of a commit that have these names and sizes.

    Daemon threads do the work, so that Ctrl-C or a cancelled call never waits for a silent server.
    """
    stopped = threading.Event()
    downloads = [_Download(repo, commit, name, size, stopped) for name, size in sizes.items()]
    pending = deque(downloads)
    outcomes: queue.Queue[Exception | None] = queue.Queue()

    def run(download: _Download) -> None:
        try:
            download.run()
        except Exception as error:  # it is raised in the caller's thread
            outcomes.put(error)
        else:
            outcomes.put(None)

    running, total_bytes = 0, sum(sizes.values())
    try:
        while pending or running:
            check_cancelled()
            while pending and running < FILES_AT_ONCE:
                threading.Thread(target=run, args=(pending.popleft(),), daemon=True).start()
                running += 1
            with suppress(queue.Empty):
                if (error := outcomes.get(timeout=_CACHE_POLL_S)) is not None:
                    raise error
                running -= 1
            on_progress(sum(download.done_bytes for download in downloads), total_bytes)
    finally:
        stopped.set()


class _StoppedError(Exception):
    """Nobody waits for this download any longer."""


@dataclass(slots=True)
class _Download:
    """One file's download: to `blobs/ETAG.incomplete`, which is renamed and linked at the end."""

    repo: Repository
    commit: str
    name: str
    size_bytes: int
    stopped: threading.Event
    done_bytes: int = 0

    def run(self) -> None:
        """Tries until the file is cached, or several tries in a row have brought it no further."""
        with_retries(self._attempt, _retry_after_s, progress=lambda: self.done_bytes)
        self.done_bytes = self.size_bytes

    def _attempt(self) -> None:
        from huggingface_hub import get_hf_file_metadata, hf_hub_download

        if self.stopped.is_set():
            raise _StoppedError
        repo = self.repo
        if self.size_bytes > HTTP_BYTES_MAX:
            hf_hub_download(repo.name, self.name, repo_type=repo.kind, revision=self.commit)
            return
        etag = get_hf_file_metadata(repo.url(self.commit, self.name)).etag or ""
        if not re.fullmatch(r"\w[\w.+=-]*", etag):
            raise UsageError(
                f"the server gives no valid ETag for {self.name} of {repo.name}: check your "
                "proxy, and HF_ENDPOINT"
            )
        blob, target = repo.folder / "blobs" / etag, repo.path(self.commit, self.name)
        with self._locked(etag):
            if target.exists():  # another program has downloaded it meanwhile
                return
            is_new = not blob.exists()
            if is_new:
                self._download(blob)
            _link(blob, target, is_new=is_new)

    @contextmanager
    def _locked(self, etag: str) -> Iterator[None]:
        """Takes the library's lock for a blob, and follows the progress of whoever has it."""
        from huggingface_hub.utils import WeakFileLock  # type: ignore[attr-defined]

        folder = self.repo.folder.parent / ".locks" / self.repo.folder.name
        folder.mkdir(parents=True, exist_ok=True)
        progressed_at = time.monotonic()
        with ExitStack() as stack:
            while True:
                if self.stopped.is_set():
                    raise _StoppedError
                with suppress(TimeoutError):
                    stack.enter_context(
                        WeakFileLock(folder / f"{etag}.lock", timeout=_CACHE_POLL_S)
                    )
                    break
                theirs = min(self.repo.partial_bytes(etag), self.size_bytes)
                if theirs != self.done_bytes:
                    self.done_bytes, progressed_at = theirs, time.monotonic()
                elif time.monotonic() - progressed_at > LOCK_TIMEOUT_S:
                    raise UsageError(
                        f"another program is downloading {self.name} of {self.repo.name}, and "
                        "makes no progress: stop it, and try again"
                    )
            yield

    def _download(self, blob: Path) -> None:
        blob.parent.mkdir(parents=True, exist_ok=True)
        for abandoned in blob.parent.glob(f"{blob.name}.*.incomplete"):  # by the library
            files.delete(abandoned)
        partial = blob.with_name(f"{blob.name}.incomplete")
        with partial.open("a+b") as file:
            is_resumed = file.tell() > 0
            self._append_rest(file)
            if is_resumed and not self._is_intact(file, blob.name):  # as after a power cut
                file.seek(0)
                file.truncate()
                self._append_rest(file)
            files.sync_file(file.fileno())
        files.replace(partial, blob)

    def _append_rest(self, file: BinaryIO) -> None:
        self.done_bytes = file.tell()
        missing_bytes = self.size_bytes - self.done_bytes
        if missing_bytes <= 0:
            return
        if missing_bytes > (free_bytes := shutil.disk_usage(self.repo.folder).free):
            raise UsageError(
                f"{self.name} of {self.repo.name} needs {format_size(missing_bytes)}, but "
                f"{self.repo.folder.parent} has {format_size(free_bytes)} free: make room, or set "
                "HF_HUB_CACHE to a folder on another disk"
            )
        with self.repo.request(self.commit, self.name, self.done_bytes) as response:
            if response.status_code != 206:  # it is the whole file
                file.seek(0)
                file.truncate()
            for chunk in response.iter_bytes():
                if self.stopped.is_set():
                    raise _StoppedError
                if file.tell() + len(chunk) > self.size_bytes:
                    file.truncate(0)
                    raise EOFError(f"{self.name} is larger than the hub lists it")
                file.write(chunk)
                file.flush()
                self.done_bytes = file.tell()
        if file.tell() < self.size_bytes:
            raise EOFError(f"only a part of {self.name} has arrived")

    def _is_intact(self, file: BinaryIO, etag: str) -> bool:
        """Checks the size, and for large files the content: their ETag is their SHA-256."""
        if file.tell() != self.size_bytes:
            return False
        if not _SHA256.fullmatch(etag):
            return True
        with open(file.name, "rb") as content:
            return hashlib.file_digest(content, "sha256").hexdigest() == etag


def _retry_after_s(error: Exception) -> float | None:
    """0 if another try may succeed, or else None. The HTTP library's errors vary by version."""
    if (response := getattr(error, "response", None)) is not None:
        return 0.0 if response.status_code >= 500 or response.status_code == 408 else None
    # An OSError is the disk's, or says that offline mode is on.
    return None if isinstance(error, OSError | UsageError | _StoppedError) else 0.0


def _link(blob: Path, target: Path, *, is_new: bool) -> None:
    """Puts a blob into a snapshot, as a symbolic link if that is possible."""
    from huggingface_hub import constants

    target.parent.mkdir(parents=True, exist_ok=True)
    files.delete(target)  # a link whose blob was deleted
    if not getattr(constants, "HF_HUB_DISABLE_SYMLINKS", False):  # older versions lack it
        with suppress(OSError):  # Windows allows them only to some users
            target.symlink_to(os.path.relpath(blob, target.parent))
            return
    if not is_new:  # other snapshots may link to it
        blob = shutil.copyfile(blob, blob.with_name(f"{blob.name}.incomplete"))
    files.replace(blob, target)
