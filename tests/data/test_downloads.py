"""Downloads end with the complete file or a one-sentence error, whatever the connection does."""

from __future__ import annotations

import asyncio
import gzip
import hashlib
import io
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import numpy as np
import pytest

from p2pnet.base.tasks import cancellable
from p2pnet.data import downloads, retries
from p2pnet.data.corpus_files import Corpus
from p2pnet.data.datasets import open_data
from p2pnet.errors import ResourceError, UsageError

X, Y = np.arange(60_000.0, dtype=np.float32).reshape(1000, 60), np.arange(1000)


class Server(ThreadingHTTPServer):
    """Serves one file, and cuts each response off after `cut` bytes while `cuts` remain."""

    daemon_threads = True

    def __init__(self, data: bytes) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.data, self.tag, self.cut, self.cuts = data, '"1"', 50_000, 0
        self.resumes, self.status, self.coding, self.after = True, 200, "", ""
        self.asked: list[str] = []
        self.url = f"http://127.0.0.1:{self.server_port}/some%20data.npz?download=1"


class Handler(BaseHTTPRequestHandler):
    server: Server

    def do_GET(self) -> None:
        server = self.server
        server.asked.append(self.headers.get("Range", ""))
        if server.status != 200:
            status, server.status = server.status, 200 if server.after else server.status
            self.send_response(status)
            self.send_header("Retry-After", server.after)
            self.send_header("Content-Length", "0")
            self.end_headers()
            return
        first, stop = 0, len(server.data)
        wanted = self.headers.get("Range") if server.resumes else None
        if wanted and self.headers.get("If-Range", server.tag) == server.tag:
            start, _, end = wanted.removeprefix("bytes=").partition("-")
            first, stop = int(start), min(stop, int(end) + 1 if end else stop)
        rest = server.data[first:stop]
        whole = len(rest) == len(server.data)
        self.send_response(200 if whole else 206)
        self.send_header("ETag", server.tag)
        if server.coding:
            self.send_header("Content-Encoding", server.coding)
        if not whole:
            self.send_header("Content-Range", f"bytes {first}-{stop - 1}/{len(server.data)}")
        self.send_header("Content-Length", str(len(rest)))
        self.end_headers()
        if server.cuts:
            server.cuts -= 1
            rest = rest[: server.cut]
        self.wfile.write(rest)

    def log_message(self, *args: Any) -> None:
        pass


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    monkeypatch.setattr(retries, "DOWNLOAD_RETRY_S", 0.001)
    monkeypatch.setattr(retries, "DOWNLOAD_RETRY_MAX_S", 0.001)
    file = io.BytesIO()
    np.savez(file, x=X, y=Y)
    with Server(file.getvalue()) as found:
        thread = threading.Thread(target=found.serve_forever, args=(0.01,))
        thread.start()
        yield found
        found.shutdown()
        thread.join()


@pytest.mark.parametrize("resumes", [True, False])
def test_a_broken_connection_is_resumed(server: Server, resumes: bool) -> None:
    server.cuts, server.resumes = 3, resumes
    x, y = open_data(server.url)
    assert np.array_equal(x, X)
    assert np.array_equal(y, Y)
    assert server.asked == [
        "",
        "bytes=50000-",
        *(f"bytes={offset}-" for offset in server_had(resumes)),
    ]


def server_had(resumes: bool) -> tuple[int, int]:
    return (100_000, 150_000) if resumes else (50_000, 50_000)


@pytest.mark.parametrize("rows", ["", "[700:703]"])
def test_content_encoding_is_undone(server: Server, rows: str) -> None:
    server.data, server.coding, server.cuts = gzip.compress(server.data), "gzip", 1
    part = slice(700, 703) if rows else slice(None)
    assert np.array_equal(open_data(server.url + rows)[0], X[part])
    server.data = server.data[:-9]
    with pytest.raises(ResourceError, match="arrived damaged"):
        open_data(server.url)
    server.coding = "br"
    with pytest.raises(UsageError, match="unsupported encoding br"):
        open_data(server.url)


@pytest.mark.parametrize(
    "path",
    ["my data.npz", "Öl/year=2026/100%.npz", "a.npz?name=ä b", "get?id=7&file=a.npz", "a.npz#part"],
)
def test_typed_urls_are_escaped(server: Server, path: str) -> None:
    root = server.url.rpartition("/")[0]
    assert np.array_equal(open_data(f"{root}/{path}")[0], X)


def test_retry_after_is_respected(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    waited: list[float] = []
    monkeypatch.setattr(retries, "_sleep", waited.append)
    server.status, server.after = 429, "7"
    assert np.array_equal(open_data(server.url)[0], X)
    assert waited == [7.0]


def test_only_the_selected_rows_are_fetched(server: Server) -> None:
    x, y = open_data(f"{server.url}[700:703]")
    assert np.array_equal(x, X[700:703])
    assert np.array_equal(y, Y[700:703])
    assert "" not in server.asked
    server.asked.clear()
    server.resumes = False  # forces a full download
    assert np.array_equal(open_data(f"{server.url}[:2]")[0], X[:2])
    assert server.asked[1:] == [""]


def test_a_file_that_changes_while_it_is_read_is_not_mixed(server: Server) -> None:
    file = io.BufferedReader(downloads.RemoteFile(server.url), 1000)
    file.read(10)
    server.tag = '"2"'
    file.seek(5000)
    with pytest.raises(UsageError, match="has changed while it was read"):
        file.read(10)


def test_sha256_is_verified(server: Server) -> None:
    digest = hashlib.sha256(server.data).hexdigest()
    assert len(open_data(f"{server.url}#sha256={digest}")[0]) == len(X)
    server.data = server.data[:-1] + b"!"
    with pytest.raises(UsageError, match="not the expected file: its SHA-256 is"):
        open_data(f"{server.url}#sha256={digest}[:10]")


def test_failed_download_is_reported(server: Server) -> None:
    server.cuts = 1000
    server.cut = 0
    with pytest.raises(ResourceError, match="cannot be fetched"):
        open_data(server.url)
    assert len(server.asked) == retries.DOWNLOAD_TRIES
    server.status = 404
    with pytest.raises(UsageError, match="the server says 404"):
        open_data(server.url)
    server.status = 503
    with pytest.raises(ResourceError, match="the server says 503"):
        open_data(server.url)
    with pytest.raises(ResourceError, match="cannot be fetched"):
        open_data("http://127.0.0.1:1/nobody.npz")


def test_a_corpus_at_a_url_is_identified_by_its_tag_or_digest(server: Server) -> None:
    server.data, url = gzip.compress(b"text"), server.url.replace(".npz", ".txt.gz")
    assert ["".join(document) for document in Corpus(url).documents()] == ["text"]
    before, server.tag = Corpus(url).identity(), '"2"'
    assert before != Corpus(url).identity() is not None
    server.resumes = False
    assert Corpus(url).identity() is None
    assert Corpus(f"{url}#sha256={hashlib.sha256(server.data).hexdigest()}").identity()


def test_a_cancelled_download_stops(server: Server) -> None:
    began, cancelled = threading.Event(), threading.Event()

    def download() -> None:
        began.set()
        assert cancelled.wait(30)
        open_data(server.url)

    async def cancel() -> None:
        task = asyncio.create_task(cancellable(download))
        await asyncio.to_thread(began.wait, 30)
        task.cancel()
        await asyncio.wait([task])
        cancelled.set()

    asyncio.run(cancel())
    assert not server.asked
