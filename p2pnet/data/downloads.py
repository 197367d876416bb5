"""Fetches files from the web and from object stores, for the user who names them.

Nodes never do: what a job needs, its user gives to peers (`p2pnet.client.datasets`).
"""

from __future__ import annotations

import gzip
import hashlib
import http.client
import io
import re
import shutil
import tempfile
import time
import urllib.error
import urllib.request
import zlib
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, BinaryIO
from urllib.parse import parse_qsl, quote, unquote, urlsplit, urlunsplit

from p2pnet.base.backoff import Backoff
from p2pnet.base.waits import Wait, waiting
from p2pnet.errors import ResourceError, UsageError
from p2pnet.net.object_store import open_bucket

PINNED = "#sha256="
URLS = ("http://", "https://", "s3://")
BYTES_MAX = 64 << 30
TIMEOUT_S = 30.0  # without any bytes
TRIES = 5  # in a row, without any progress
RETRY_S, RETRY_MAX_S = 0.2, 5.0
_CHUNK_BYTES = 1 << 20
_MEANT = "%!$&'()*+,/:;=?@[]~"  # in a URL, unless they are escaped
_WAIT_MAX_S = 60.0  # if a server says when to ask again
_BROKEN = (urllib.error.URLError, http.client.HTTPException, TimeoutError, ConnectionError)


@contextmanager
def downloaded(url: str) -> Iterator[Path]:
    """A temporary copy of the file at a URL, with its name.

    `#sha256=DIGEST` at the end says which file it has to be.

    Raises:
        UsageError: there is no such file, or it must not be read.
        ResourceError: it cannot be fetched now, or there is no space for it.
    """
    with tempfile.TemporaryDirectory(prefix="p2pnet-") as folder:
        path = folder / name_in(url)
        url, _, digest = url.partition(PINNED)
        try:
            if url.startswith("s3://"):
                _from_bucket(url, path)
            else:
                _from_web(url, path)
        except OSError as error:
            raise ResourceError(f"{url} cannot be stored here: {error.strerror}") from None
        check_digest(path, digest, url)
        yield path


def check_digest(path: Path, digest: str, ref: str) -> None:
    """Raises UsageError if a file has another SHA-256 than it should; "" is any."""
    if digest:
        with path.open("rb") as file:
            found = hashlib.file_digest(file, "sha256").hexdigest()
        if found != digest.lower():
            raise UsageError(f"{ref} is another file than was meant: its SHA-256 is {found}")


def name_in(url: str) -> Path:
    """The name of the file at a URL, which some have among the parameters."""
    parts = urlsplit(url)
    names = [unquote(parts.path), *(value for _, value in parse_qsl(parts.query))]
    name = next((name for name in names if Path(name).suffix), names[0])
    return Path(Path(name).name or "data")


def _from_bucket(url: str, path: Path) -> None:
    folder, _, key = url.rpartition("/")
    data = open_bucket(folder).get(key, BYTES_MAX)
    if data is None:
        raise UsageError(f"there is no object {url}")
    path.write_bytes(data)


def _from_web(url: str, path: Path) -> None:
    """Goes on where a connection breaks, if the server can and the file is still the same."""
    tag, coding = "", ""
    with path.open("wb") as file, _tries_of(url) as tries:
        while True:
            had = file.tell()
            headers = {"Range": f"bytes={had}-", "If-Range": tag} if had and tag else {}
            try:
                with _ask(url, headers) as answer:
                    if answer.status != 206:
                        file.seek(0)
                        file.truncate()
                    tag = _tag(answer)
                    coding = answer.headers.get("Content-Encoding", "").lower()
                    _copy(answer, file, url)
                break
            except _BROKEN as error:
                tries.failed(error, progress=file.tell() > had)

    if coding not in ("", "identity"):  # though nobody has asked for that
        _decode(url, path, coding)


def _decode(url: str, path: Path, coding: str) -> None:
    """Unpacks what a server has packed for the way."""
    if coding not in ("gzip", "x-gzip"):
        raise UsageError(f"{url} comes packed as {coding}: fetch it with a browser")
    packed = path.rename(path.with_name(f"{path.name}.packed"))
    try:
        with gzip.open(packed) as source, path.open("wb") as file:
            _copy_all(source, file, url)
    except (EOFError, zlib.error, gzip.BadGzipFile):
        raise ResourceError(f"{url} came damaged: try again") from None
    packed.unlink()


def _ask(url: str, headers: Mapping[str, str]) -> http.client.HTTPResponse:
    request = urllib.request.Request(_escaped(url), headers={"User-Agent": "p2pnet", **headers})
    answer: http.client.HTTPResponse = urllib.request.urlopen(request, timeout=TIMEOUT_S)
    return answer


def _escaped(url: str) -> str:
    """A URL as servers take it, of one that was typed, or copied from a browser's address bar."""
    parts = urlsplit(url)
    host = parts.netloc
    if not host.isascii():
        try:
            host = host.encode("idna").decode()
        except UnicodeError:
            raise UsageError(f"{url} has no valid host name") from None
    rest = urlunsplit(("", "", parts.path, parts.query, ""))
    rest = re.sub("%(?![0-9A-Fa-f]{2})", "%25", rest)
    return f"{parts.scheme}://{host}{quote(rest, safe=_MEANT)}"


def _tag(answer: http.client.HTTPResponse) -> str:
    """What changes with the file."""
    return answer.headers.get("ETag") or answer.headers.get("Last-Modified") or ""


class _Tries:
    """Decides whether a request that failed is made again, and waits before that."""

    def __init__(self, url: str, wait: Wait) -> None:
        self._url, self._wait, self._number = url, wait, 0
        self._backoff = Backoff(RETRY_S, RETRY_MAX_S)

    def failed(self, error: Exception, *, progress: bool = False) -> None:
        """Returns when it is time for the next try.

        Raises:
            UsageError: the server refuses it.
            ResourceError: it was tried often enough.
        """
        cause = getattr(error, "reason", error)
        why = getattr(cause, "strerror", None) or str(cause) or "no answer in time"
        wait_s = 0.0
        if isinstance(error, urllib.error.HTTPError):
            why = f"the server says {error.code} {error.reason}"
            if error.code == 416 and error.headers.get("Content-Range", "").endswith("/0"):
                raise UsageError(f"{self._url} is empty") from None
            after = error.headers.get("Retry-After") or ""
            wait_s = min(float(after), _WAIT_MAX_S) if after.isdecimal() else 0.0
            if error.code < 500 and error.code not in (408, 429):
                raise UsageError(f"{self._url} cannot be read: {why}") from None
        self._number = 1 if progress else self._number + 1
        if self._number >= TRIES:
            raise ResourceError(f"{self._url} cannot be fetched: {why}") from None
        self._wait.why = f"{why}; trying again"
        time.sleep(max(wait_s, self._backoff.failed()))


@contextmanager
def _tries_of(url: str) -> Iterator[_Tries]:
    """The tries of a download, which is reported if it takes long; a query may be a secret."""
    with waiting(f"the download of {name_in(url)} from {urlsplit(url).hostname}") as wait:
        yield _Tries(url, wait)


class RemoteFile(io.RawIOBase):
    """A file at a URL, of which only the parts are fetched that are read.

    Raises, also when it is read:
        UsageError: there is no such file, it must not be read, or has changed meanwhile.
        ResourceError: it cannot be fetched now.
    """

    def __init__(self, url: str) -> None:
        self._url, self._at, self._tag = url, 0, ""
        self._bucket, self._key = None, ""
        if url.startswith("s3://"):
            folder, _, self._key = url.rpartition("/")
            self._bucket = open_bucket(folder)
            found = self._bucket.about(self._key)
            if found is None:
                raise UsageError(f"there is no object {url}")
            self.size_bytes, self._tag = int(found["size"]), found["e_tag"] or ""
        else:
            self.size_bytes = self._fetch(0, 1, first=True)[1]

    @property
    def has_parts(self) -> bool:
        """Whether the server sends parts; otherwise fetch the whole file."""
        return self.size_bytes >= 0

    def readable(self) -> bool:
        """See `io.IOBase`."""
        return True

    def seekable(self) -> bool:
        """See `io.IOBase`."""
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        """See `io.IOBase`."""
        start = {io.SEEK_SET: 0, io.SEEK_CUR: self._at, io.SEEK_END: self.size_bytes}[whence]
        self._at = max(0, start + offset)
        return self._at

    def readinto(self, buffer: Any) -> int:
        """See `io.RawIOBase`."""
        stop = min(self._at + len(buffer), self.size_bytes)
        if stop <= self._at:
            return 0
        if self._bucket is not None:
            data = self._bucket.part(self._key, self._at, stop, self._tag)
        else:
            data = self._fetch(self._at, stop)[0]
        buffer[: len(data)] = data
        self._at += len(data)
        return len(data)

    def _fetch(self, start: int, stop: int, *, first: bool = False) -> tuple[bytes, int]:
        """These bytes, and the size of the file; -1 if the server does not send parts."""
        with _tries_of(self._url) as tries:
            while True:
                try:
                    return self._fetch_once(start, stop, first=first)
                except _BROKEN as error:
                    tries.failed(error)

    def _fetch_once(self, start: int, stop: int, *, first: bool) -> tuple[bytes, int]:
        with _ask(self._url, {"Range": f"bytes={start}-{stop - 1}"}) as answer:
            _, _, size = answer.headers.get("Content-Range", "").partition("/")
            packed = answer.headers.get("Content-Encoding", "identity") != "identity"
            if first and (answer.status != 206 or packed or not size.isdigit()):
                return b"", -1
            if not first and _tag(answer) != self._tag:
                raise UsageError(f"{self._url} has changed while it was read: try again")
            self._tag = _tag(answer)
            if answer.status != 206:  # all of it, as some servers do if all is wanted
                answer.read(start)
            data = answer.read(stop - start)
            if len(data) < stop - start:
                raise http.client.IncompleteRead(data, stop - start - len(data))
            return data, int(size or 0)


def _copy(answer: http.client.HTTPResponse, file: BinaryIO, url: str) -> None:
    size = answer.headers.get("Content-Length")
    began = file.tell()
    if began + int(size or 0) > min(BYTES_MAX, began + shutil.disk_usage(file.name).free):
        raise UsageError(f"{url} is too large for this disk")
    _copy_all(answer, file, url)
    if size is not None and file.tell() - began < int(size):
        raise http.client.IncompleteRead(b"", int(size) - (file.tell() - began))


def _copy_all(source: io.BufferedIOBase, file: BinaryIO, url: str) -> None:
    while chunk := source.read(_CHUNK_BYTES):
        file.write(chunk)
        if file.tell() > BYTES_MAX:
            raise UsageError(f"{url} has over {BYTES_MAX >> 30} GiB")
