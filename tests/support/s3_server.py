"""An object store with the part of S3's API that p2pnet uses, over real HTTP on loopback.

Conditional writes are atomic, as on Amazon S3. Tests inject faults: error statuses, truncated
replies, and replies lost after the write.

With P2PNET_TEST_S3=http://HOST:PORT it is a proxy for another object store, which must accept the
keys `testtest`; compose_s3.py starts one.
"""

from __future__ import annotations

import hashlib
import http.client
import os
import re
import threading
import urllib.request
from collections.abc import Callable, Iterator, MutableMapping
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta
from email.utils import format_datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Literal
from urllib.parse import parse_qs, unquote, urlsplit
from xml.sax.saxutils import escape, unescape

import obstore
import pytest
from obstore.store import S3Store

from p2pnet.net.object_store import open_bucket

KEY, REGION = "testtest", "us-east-1"
PAGE = 100  # keys per page of a listing

# (method, key) -> "" or a fault: "503", "403", "short", "lost", "hang", "drop" (the connection
# closes before the request is served), or "late" (a listing that lacks the newest object)
Fault = Callable[[str, str], str]


class S3Server:
    """One bucket in memory.

    Attributes:
        objects: by key.
        requests: (method, key) of all requests so far.
        fault: consulted for every request.
        exclusive: whether it honours `If-None-Match: *`.
    """

    def __init__(self, bucket: str) -> None:
        self.bucket = bucket
        self.behind = os.environ.get("P2PNET_TEST_S3", "")
        self.objects: MutableMapping[str, bytes] = _Remote(self) if self.behind else {}
        self.written: dict[str, datetime] = {}
        self.parts: dict[str, dict[int, bytes]] = {}  # of unfinished multipart uploads, by id
        self.exclusive = True
        self.requests: list[tuple[str, str]] = []
        self.fault: Fault = lambda method, key: ""
        self.lock = threading.Lock()
        self._http = ThreadingHTTPServer(
            ("127.0.0.1", 0), type("Handler", (_Handler,), {"s3": self})
        )
        self._http.daemon_threads = True
        self.url = f"http://127.0.0.1:{self._http.server_port}"

    @contextmanager
    def running(self) -> Iterator[S3Server]:
        thread = threading.Thread(target=self._http.serve_forever, args=(0.01,))
        thread.start()
        try:
            if self.behind:
                self._ask_for_bucket("PUT")
            yield self
        finally:
            if self.behind:
                self.objects.clear()
                self._ask_for_bucket("DELETE")
            self._http.shutdown()
            self._http.server_close()
            thread.join()

    def store(self) -> S3Store:
        """The backing store."""
        return S3Store(
            self.bucket,
            endpoint=self.behind,
            access_key_id=KEY,
            secret_access_key=KEY,
            region=REGION,
            client_options={"allow_http": True},
        )

    def _ask_for_bucket(self, method: Literal["PUT", "DELETE"]) -> None:
        url = obstore.sign(self.store(), method, "", timedelta(minutes=1))
        urllib.request.urlopen(urllib.request.Request(url, method=method)).close()

    def put(self, key: str, data: bytes, *, only_if_new: bool) -> bool:
        with self.lock:
            if only_if_new and self.exclusive and key in self.objects:
                return False
            self.objects[key] = data
            self.written[key] = datetime.now(UTC)
            return True

    def last_modified(self, key: str) -> datetime:
        """An object's modification time; objects that a test inserted directly are old."""
        return self.written.get(key, datetime(2026, 11, 22, 20, tzinfo=UTC))


@contextmanager
def serving(monkeypatch: pytest.MonkeyPatch, name: str) -> Iterator[S3Server]:
    """Runs a server with this bucket, and configures p2pnet and child processes for it."""
    open_bucket.cache_clear()  # it caches the environment's settings
    with S3Server(name).running() as s3:
        monkeypatch.setenv("AWS_ENDPOINT_URL", s3.url)
        monkeypatch.setenv("AWS_REGION", REGION)
        for variable in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
            monkeypatch.setenv(variable, KEY)
        yield s3
    open_bucket.cache_clear()


class _Remote(MutableMapping[str, bytes]):
    """The objects of the backing store."""

    def __init__(self, s3: S3Server) -> None:
        self._s3 = s3

    def __getitem__(self, key: str) -> bytes:
        try:
            return bytes(obstore.get(self._s3.store(), key).bytes())
        except FileNotFoundError:
            raise KeyError(key) from None

    def __setitem__(self, key: str, data: bytes) -> None:
        obstore.put(self._s3.store(), key, data)

    def __delitem__(self, key: str) -> None:
        obstore.delete(self._s3.store(), key)

    def __iter__(self) -> Iterator[str]:
        return iter([entry["path"] for page in obstore.list(self._s3.store()) for entry in page])

    def __len__(self) -> int:
        return len(list(iter(self)))

    def clear(self) -> None:
        obstore.delete(self._s3.store(), list(self))


class _Handler(BaseHTTPRequestHandler):
    s3: S3Server
    protocol_version = "HTTP/1.1"

    def parse_request(self) -> bool:
        """Forwards a request without a fault to the backing store, if there is one."""
        if not super().parse_request():
            return False
        if not self.s3.behind:
            return True
        data = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self._begin() is not None:
            link = http.client.HTTPConnection(self.s3.behind.partition("//")[2], timeout=60)
            link.request(self.command, self.path, data, dict(self.headers.items()))
            answer = link.getresponse()
            body = answer.read()
            names = ("ETag", "Last-Modified", "Content-Range", "Content-Type")
            kept = {name: answer.headers[name] for name in names if name in answer.headers}
            self._answer(answer.status, body, answer.headers.get("Content-Length"), **kept)
            link.close()
        return False

    def do_PUT(self) -> None:
        data = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        key = self._begin()
        if key is None:
            return
        query = parse_qs(urlsplit(self.path).query)
        if "uploadId" in query:
            self.s3.parts[query["uploadId"][0]][int(query["partNumber"][0])] = data
            self._answer(200, b"", ETag=_etag(data))
            return
        only_if_new = self.headers.get("If-None-Match") == "*"
        if not self.s3.put(key, data, only_if_new=only_if_new):
            self._answer(412, _error("PreconditionFailed"))
        else:
            self._answer(200, b"", ETag=_etag(data))

    def do_POST(self) -> None:
        """Starts or completes a multipart upload, or deletes objects."""
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        key = self._begin()
        if key is None:
            return
        if not key:
            gone = [unescape(name) for name in re.findall(r"<Key>(.*?)</Key>", body.decode())]
            with self.s3.lock:
                for name in gone:
                    self.s3.objects.pop(name, None)
            rows = "".join(f"<Deleted><Key>{escape(name)}</Key></Deleted>" for name in gone)
            self._answer(200, f"<DeleteResult>{rows}</DeleteResult>".encode())
            return
        upload = parse_qs(urlsplit(self.path).query).get("uploadId", [""])[0]
        if not upload:
            upload = f"upload{len(self.s3.parts)}"
            self.s3.parts[upload] = {}
            name = "InitiateMultipartUploadResult"
        else:
            parts = self.s3.parts.pop(upload)
            self.s3.put(key, b"".join(parts[n] for n in sorted(parts)), only_if_new=False)
            name = "CompleteMultipartUploadResult"
        message = f"<Key>{escape(key)}</Key><UploadId>{upload}</UploadId><ETag>1</ETag>"
        self._answer(200, f"<{name}><Bucket>{self.s3.bucket}</Bucket>{message}</{name}>".encode())

    def do_GET(self) -> None:
        key = self._begin()
        if key is None:
            return
        if not key:
            self._list(parse_qs(urlsplit(self.path).query))
            return
        data = self.s3.objects.get(key)
        at = format_datetime(self.s3.last_modified(key), usegmt=True)
        if data is None:
            self._answer(404, _error("NoSuchKey"))
        elif wanted := self.headers.get("Range"):
            first, last = (int(bound) for bound in wanted.removeprefix("bytes=").split("-"))
            last = min(last, len(data) - 1)
            where = f"bytes {first}-{last}/{len(data)}"
            part = data[first : last + 1]
            self._answer(206, part, ETag=_etag(data), Last_Modified=at, Content_Range=where)
        else:
            self._answer(200, data, ETag=_etag(data), Last_Modified=at)

    do_HEAD = do_GET

    def _begin(self) -> str | None:
        """The request's key; None if a fault has already been answered."""
        bucket, _, key = unquote(urlsplit(self.path).path).lstrip("/").partition("/")
        self.s3.requests.append((self.command, key))
        if bucket != self.s3.bucket:
            self._answer(404, _error("NoSuchBucket"))
        elif "Authorization" not in self.headers:
            self._answer(403, _error("AccessDenied"))
        else:
            self._fault = self.s3.fault(self.command, key)
            if self._fault == "hang":
                self.rfile.read(1)  # until the client gives up
            if self._fault in ("hang", "drop"):
                self.close_connection = True
                return None
            if not self._fault.isdigit():
                return key
            self._answer(int(self._fault), _error("Fault"))
        return None

    _fault = ""

    def _list(self, query: dict[str, list[str]]) -> None:
        prefix = query.get("prefix", [""])[0]
        after = query.get("continuation-token", query.get("start-after", [""]))[0]
        keys = sorted(key for key in self.s3.objects if key.startswith(prefix) and key > after)
        if self._fault == "late":
            keys = keys[:-1]
        folders: dict[str, None] = {}
        if query.get("delimiter"):
            below = [key for key in keys if "/" in key[len(prefix) :]]
            keys = [key for key in keys if key not in below]
            folders |= {prefix + key[len(prefix) :].partition("/")[0]: None for key in below}
        rows = "".join(
            f"<Contents><Key>{escape(key)}</Key><LastModified>"
            f"{self.s3.last_modified(key):%Y-%m-%dT%H:%M:%S.000Z}</LastModified><ETag>{_etag(self.s3.objects[key])}</ETag>"
            f"<Size>{len(self.s3.objects[key])}</Size></Contents>"
            for key in keys[:PAGE]
        )
        rows += "".join(
            f"<CommonPrefixes><Prefix>{escape(folder)}/</Prefix></CommonPrefixes>"
            for folder in folders
        )
        more = len(keys) > PAGE
        token = f"<NextContinuationToken>{keys[PAGE - 1]}</NextContinuationToken>" if more else ""
        body = f"<ListBucketResult><IsTruncated>{str(more).lower()}</IsTruncated>{token}{rows}"
        self._answer(200, f"{body}</ListBucketResult>".encode())

    def _answer(self, status: int, body: bytes, size: str | None = None, **headers: str) -> None:
        if self._fault == "lost":
            self.close_connection = True
            return
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name.replace("_", "-"), value)
        self.send_header("Content-Length", size or str(len(body)))
        self.end_headers()
        if self.command != "HEAD":
            if self._fault == "short":
                body = body[: len(body) // 2]
                self.close_connection = True
            with suppress(ConnectionError):  # a client may hang up once it has seen the size
                self.wfile.write(body)

    def log_message(self, format: str, *args: object) -> None:
        pass


def _etag(data: bytes) -> str:
    return f'"{hashlib.md5(data).hexdigest()}"'


def _error(code: str) -> bytes:
    return f"<Error><Code>{code}</Code><Message>{code}</Message></Error>".encode()
