"""Downloads files from the web and from object stores, on the machine of the user who names them.

Nodes never download URLs: the user uploads a job's data to peers (`p2pnet.client.datasets`).
"""

from __future__ import annotations

import gzip
import hashlib
import http.client
import io
import re
import shutil
import tempfile
import urllib.error
import urllib.request
import zlib
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, BinaryIO, TypeVar
from urllib.parse import parse_qsl, quote, unquote, urlsplit, urlunsplit

from p2pnet.base.tasks import check_cancelled
from p2pnet.base.waits import working
from p2pnet.data.retries import with_retries
from p2pnet.errors import ResourceError, UsageError, file_errors
from p2pnet.net.object_store import open_bucket
from p2pnet.platforms.paths import file_name

DIGEST_MARK = "#sha256="
URLS = ("http://", "https://", "s3://")
DOWNLOAD_BYTES_MAX = 64 << 30
DOWNLOAD_TIMEOUT_S = 30.0  # without any bytes
_CHUNK_BYTES = 1 << 20
_OBJECT_CHUNK_BYTES = 16 << 20
_RESERVED = "%!$&'()*+,/:;=?@[]~"  # reserved characters, which stay unescaped in a URL
_WAIT_MAX_S = 60.0  # the limit for a server's Retry-After
T = TypeVar("T")
_BROKEN = (urllib.error.URLError, http.client.HTTPException, TimeoutError, ConnectionError)


@contextmanager
def downloaded(url: str) -> Iterator[Path]:
    """Downloads a URL to a temporary file of the same name.

    A trailing `#sha256=DIGEST` pins the file's content.

    Raises:
        UsageError: there is no such file, or access is denied.
        ResourceError: it cannot be fetched now, or there is no space for it.
    """
    with tempfile.TemporaryDirectory(prefix="p2pnet-") as folder:
        path = folder / name_in(url)
        url, _, digest = url.partition(DIGEST_MARK)
        with file_errors(f"{url} cannot be stored here"):
            if url.startswith("s3://"):
                _from_bucket(url, path)
            else:
                _from_web(url, path)
        check_digest(path, digest, url)
        yield path


def check_digest(path: Path, digest: str, ref: str) -> None:
    """Raises UsageError if a file's SHA-256 is not `digest`. "" accepts any file."""
    if digest:
        with path.open("rb") as file:
            found = hashlib.file_digest(file, "sha256").hexdigest()
        if found != digest.lower():
            raise UsageError(f"{ref} is not the expected file: its SHA-256 is {found}")


def name_in(url: str) -> Path:
    """Returns the file name in a URL's path, or else in its query parameters."""
    parts = urlsplit(url)
    names = [unquote(parts.path), *(value for _, value in parse_qsl(parts.query))]
    name = next((name for name in names if Path(name).suffix), names[0])
    return Path(file_name(name) or "data")


def _from_bucket(url: str, path: Path) -> None:
    remote = RemoteFile(url)
    if remote.size_bytes > min(DOWNLOAD_BYTES_MAX, shutil.disk_usage(path.parent).free):
        raise UsageError(f"{url} is too large for this disk")
    with path.open("wb") as file:
        while chunk := remote.read(_OBJECT_CHUNK_BYTES):
            check_cancelled()
            file.write(chunk)


def _from_web(url: str, path: Path) -> None:
    """Downloads a file, resuming broken connections if the server can and the file is unchanged."""
    tag = ""

    def attempt() -> str:
        nonlocal tag
        had = file.tell()
        headers = {"Range": f"bytes={had}-", "If-Range": tag} if had and tag else {}
        with _request(url, headers) as response:
            if response.status != 206:
                file.seek(0)
                file.truncate()
            tag = _tag(response)
            _copy(response, file, url)
            return response.headers.get("Content-Encoding", "").lower()

    with path.open("wb") as file:
        coding = _retrying(url, attempt, file.tell)

    if coding not in ("", "identity"):  # although the request did not accept an encoding
        _decode(url, path, coding)


def _decode(url: str, path: Path, coding: str) -> None:
    """Undoes a server's Content-Encoding."""
    if coding not in ("gzip", "x-gzip"):
        raise UsageError(f"{url} has the unsupported encoding {coding}: fetch it with a browser")
    packed = path.rename(path.with_name(f"{path.name}.packed"))
    try:
        with gzip.open(packed) as source, path.open("wb") as file:
            _copy_all(source, file, url)
    except (EOFError, zlib.error, gzip.BadGzipFile):
        raise ResourceError(f"{url} arrived damaged: try again") from None
    packed.unlink()


def _request(url: str, headers: Mapping[str, str]) -> http.client.HTTPResponse:
    request = urllib.request.Request(_escaped(url), headers={"User-Agent": "p2pnet", **headers})
    opener = urllib.request.build_opener(_HubToken)
    response: http.client.HTTPResponse = opener.open(request, timeout=DOWNLOAD_TIMEOUT_S)
    return response


class _HubToken(urllib.request.BaseHandler):
    """Sends the user's token to the Hugging Face hub, and not to where it redirects."""

    def http_request(self, request: urllib.request.Request) -> urllib.request.Request:
        from huggingface_hub import constants

        if request.full_url.startswith(f"{constants.ENDPOINT}/"):
            from huggingface_hub.utils import build_hf_headers  # type: ignore[attr-defined]

            if token := build_hf_headers().get("authorization"):
                request.add_unredirected_header("Authorization", token)
        return request

    https_request = http_request


def _escaped(url: str) -> str:
    """Escapes a URL that was typed, or copied from a browser's address bar."""
    parts = urlsplit(url)
    host = parts.netloc
    if not host.isascii():
        try:
            host = host.encode("idna").decode()
        except UnicodeError:
            raise UsageError(f"{url} has no valid host name") from None
    rest = urlunsplit(("", "", parts.path, parts.query, ""))
    rest = re.sub("%(?![0-9A-Fa-f]{2})", "%25", rest)
    return f"{parts.scheme}://{host}{quote(rest, safe=_RESERVED)}"


def _tag(response: http.client.HTTPResponse) -> str:
    """Returns a validator that changes whenever the file does."""
    return response.headers.get("ETag") or response.headers.get("Last-Modified") or ""


def _retrying(url: str, attempt: Callable[[], T], progress: Callable[[], int] = lambda: 0) -> T:
    """Calls `with_retries`. Long waits are reported without the URL's query, which may be secret.

    Raises:
        UsageError: the server refuses the request.
        ResourceError: the tries are used up.
    """

    def report(error: Exception, _: float) -> None:
        wait.why = f"{_reason(error)}; trying again"

    with working(f"downloading {name_in(url)} from {urlsplit(url).hostname}") as wait:
        try:
            return with_retries(attempt, _retry_after_s, progress=progress, on_retry=report)
        except _BROKEN as error:
            raise _explained(url, error) from None


def _retry_after_s(error: Exception) -> float | None:
    """The server's Retry-After, or else 0; None if another try would fail too."""
    if not isinstance(error, urllib.error.HTTPError):
        return 0.0 if isinstance(error, _BROKEN) else None
    if error.code < 500 and error.code not in (408, 429):
        return None
    after = error.headers.get("Retry-After") or ""
    return min(float(after), _WAIT_MAX_S) if after.isdecimal() else 0.0


def _reason(error: Exception) -> str:
    if isinstance(error, urllib.error.HTTPError):
        return f"the server says {error.code} {error.reason}"
    cause = getattr(error, "reason", error)
    return getattr(cause, "strerror", None) or str(cause) or "no answer in time"


def _explained(url: str, error: Exception) -> UsageError | ResourceError:
    if not isinstance(error, urllib.error.HTTPError) or _retry_after_s(error) is not None:
        return ResourceError(f"{url} cannot be fetched: {_reason(error)}")
    if error.code == 416 and error.headers.get("Content-Range", "").endswith("/0"):
        return UsageError(f"{url} is empty")
    return UsageError(f"{url} cannot be read: {_reason(error)}")


class RemoteFile(io.RawIOBase):
    """A seekable file at a URL, read with range requests.

    `tag` changes whenever the file does; it is "" if the server gives none, or sends no ranges.

    Raises, also while it is read:
        UsageError: there is no such file, access is denied, or it has changed meanwhile.
        ResourceError: it cannot be fetched now.
    """

    def __init__(self, url: str) -> None:
        self._url, self._at, self.tag = url, 0, ""
        self._bucket, self._key = None, ""
        if url.startswith("s3://"):
            folder, _, self._key = url.rpartition("/")
            self._bucket = open_bucket(folder)
            found = self._bucket.about(self._key)
            if found is None:
                raise UsageError(f"there is no object {url}")
            self.size_bytes, self.tag = int(found["size"]), found["e_tag"] or ""
        else:
            self.size_bytes = _retrying(url, lambda: self._fetch(0, 1, first=True))[1]

    @property
    def has_parts(self) -> bool:
        """Whether the server supports range requests. If not, download the whole file."""
        return self.size_bytes >= 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        start = {io.SEEK_SET: 0, io.SEEK_CUR: self._at, io.SEEK_END: self.size_bytes}[whence]
        self._at = max(0, start + offset)
        return self._at

    def readinto(self, buffer: Any) -> int:
        stop = min(self._at + len(buffer), self.size_bytes)
        if stop <= self._at:
            return 0
        if self._bucket is not None:
            data = self._bucket.part(self._key, self._at, stop, self.tag)
        else:
            data = _retrying(self._url, lambda: self._fetch(self._at, stop))[0]
        buffer[: len(data)] = data
        self._at += len(data)
        return len(data)

    def _fetch(self, start: int, stop: int, *, first: bool = False) -> tuple[bytes, int]:
        """Returns a byte range and the file's size, which is -1 without support for ranges."""
        with _request(self._url, {"Range": f"bytes={start}-{stop - 1}"}) as response:
            _, _, size = response.headers.get("Content-Range", "").partition("/")
            packed = response.headers.get("Content-Encoding", "identity") != "identity"
            if first and (response.status != 206 or packed or not size.isdigit()):
                return b"", -1
            if not first and _tag(response) != self.tag:
                raise UsageError(f"{self._url} has changed while it was read: try again")
            self.tag = _tag(response)
            if response.status != 206:  # some servers ignore a range that covers the whole file
                response.read(start)
            data = response.read(stop - start)
            if len(data) < stop - start:
                raise http.client.IncompleteRead(data, stop - start - len(data))
            return data, int(size or 0)


def _copy(response: http.client.HTTPResponse, file: BinaryIO, url: str) -> None:
    size = response.headers.get("Content-Length")
    began = file.tell()
    if began + int(size or 0) > min(DOWNLOAD_BYTES_MAX, began + shutil.disk_usage(file.name).free):
        raise UsageError(f"{url} is too large for this disk")
    _copy_all(response, file, url)
    if size is not None and file.tell() - began < int(size):
        raise http.client.IncompleteRead(b"", int(size) - (file.tell() - began))


def _copy_all(source: io.BufferedIOBase, file: BinaryIO, url: str) -> None:
    while chunk := source.read(_CHUNK_BYTES):
        check_cancelled()
        file.write(chunk)
        if file.tell() > DOWNLOAD_BYTES_MAX:
            raise UsageError(f"{url} has over {DOWNLOAD_BYTES_MAX >> 30} GiB")
