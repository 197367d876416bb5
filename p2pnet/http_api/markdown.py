"""The route that renders the chat page's replies, in a worker process.

Some of Pygments' regular expressions take very long on text as plain as a run of spaces. In a
thread they would hold the GIL, so that one reply or guest could stop the node.
"""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from aiohttp import web
from pydantic import BaseModel

from p2pnet.errors import ResourceError, UsageError

MARKDOWN_CHARS_MAX = 100_000
MARKDOWN_S = 10.0


class _RenderRequest(BaseModel):
    text: str


class MarkdownRoute:
    """Renders one text at a time. The worker starts at first use, and ends with the server."""

    def __init__(self) -> None:
        self._thread = ThreadPoolExecutor(1, "p2pnet-markdown")
        self._worker: subprocess.Popen[bytes] | None = None

    def add_to(self, app: web.Application) -> None:
        """Adds the route to a server."""
        app.router.add_post("/markdown", self.render)
        app.on_cleanup.append(self._close)

    async def render(self, request: web.Request) -> web.Response:
        """POST /markdown: turns {"text"} into {"html"}."""
        text = _RenderRequest.model_validate_json(await request.read()).text
        if len(text) > MARKDOWN_CHARS_MAX:
            raise UsageError(f"only up to {MARKDOWN_CHARS_MAX:,} characters are formatted")
        html = await asyncio.wrap_future(self._thread.submit(self._ask_worker, text))
        return web.json_response({"html": html})

    def _ask_worker(self, text: str) -> str:
        try:
            worker = self._worker = self._worker or _start_worker()
            assert worker.stdin is not None
            assert worker.stdout is not None
            worker.stdin.write(json.dumps([text, MARKDOWN_S]).encode() + b"\n")
            worker.stdin.flush()
            return str(json.loads(worker.stdout.readline()))
        except (OSError, ValueError):
            self._end_worker()
            raise ResourceError("formatting this text failed or took too long") from None

    def _end_worker(self) -> None:
        worker, self._worker = self._worker, None
        if worker:
            with suppress(OSError), worker:  # closes its pipes, and waits for it
                worker.kill()

    async def _close(self, app: web.Application) -> None:
        if worker := self._worker:
            worker.kill()  # the thread may be waiting for it
        await asyncio.wrap_future(self._thread.submit(self._end_worker))
        self._thread.shutdown()


def _start_worker() -> subprocess.Popen[bytes]:
    script = Path(__file__).with_name("markdown_worker.py")
    # Without -P, the script's neighbours would hide packages of the same name.
    return subprocess.Popen(
        [sys.executable, "-P", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )
