"""The HTTP server that guests reach. It has its own listener, and only the routes that they need.

It stores no conversation, and no route returns what anybody has saved or suggested.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, contextmanager
from contextvars import ContextVar
from time import monotonic
from typing import Annotated, Any

from aiohttp import web
from aiohttp.typedefs import Handler
from pydantic import BaseModel, Field

from p2pnet.api.async_client import AsyncClient
from p2pnet.base import waits
from p2pnet.base.core import add_count
from p2pnet.base.units import format_size
from p2pnet.dht.request_handler import SenderRates
from p2pnet.errors import NotFoundError, ResourceError
from p2pnet.http_api import sse
from p2pnet.http_api.errors import Failure, failure_of
from p2pnet.http_api.guests.link import GuestLink
from p2pnet.http_api.http_owner import has_secret
from p2pnet.http_api.markdown import MarkdownRoute
from p2pnet.http_api.openai_requests import ChatRequest
from p2pnet.http_api.page import PAGE_PATHS, add_page
from p2pnet.http_api.request_waits import RequestWaits
from p2pnet.http_api.server import Api
from p2pnet.language.feedback.revisions import REVISIONS_MAX, Revision
from p2pnet.language.feedback.suggestions import GuestTurn, Suggestion, Suggestions
from p2pnet.net.multiaddr import is_loopback

GUEST_BODY_BYTES_MAX = 64 << 10
GUEST_REPLY_TOKENS_MAX = 1024
GUEST_REQUEST_S = 600.0  # for a reply, from its turn on
GUEST_QUEUED_S = 1800.0
GUEST_REPLIES_MAX = 8  # that are generated at once; further questions wait
# For each IP address, which a whole class may share:
GUEST_OPEN_QUESTIONS_MAX = 100
GUEST_QUESTIONS_PER_MINUTE = 600
GUEST_SUGGESTIONS_PER_MINUTE = 120
GUEST_REQUESTS_PER_MINUTE = 9000  # a page has a growing reply rendered several times a second

_INVALID_LINK = "this link is incomplete, has expired or was revoked: ask for a new one"
_TOO_BUSY = "the model is too busy: try again later"
_DEADLINE: ContextVar[asyncio.Timeout] = ContextVar("deadline of a guest's request")


class _Question(BaseModel):
    """All that a guest may set of a chat request."""

    model: str
    messages: Annotated[list[GuestTurn], Field(min_length=1)]


class _Correction(Suggestion):
    """See `Suggestions.add`."""

    original: str = ""
    revisions: Annotated[list[Revision], Field(max_length=REVISIONS_MAX)] = []


class _Queue:
    """The questions that are answered or wait.

    An address has only as many in the common queue as are answered at once, so that it cannot keep
    other addresses waiting for long.
    """

    def __init__(self) -> None:
        self._counts: dict[str, int] = {}  # by IP address
        self._queued: dict[str, asyncio.Semaphore] = {}
        self._generating = asyncio.Semaphore(GUEST_REPLIES_MAX)

    @contextmanager
    def place(self, sender: str) -> Iterator[None]:
        """Counts an open question, or refuses it."""
        if self._counts.get(sender, 0) >= GUEST_OPEN_QUESTIONS_MAX:
            raise web.HTTPTooManyRequests(reason=_TOO_BUSY)
        add_count(self._counts, sender, 1)
        self._queued.setdefault(sender, asyncio.Semaphore(GUEST_REPLIES_MAX))
        try:
            yield
        finally:
            add_count(self._counts, sender, -1)
            if sender not in self._counts:
                del self._queued[sender]

    @asynccontextmanager
    async def turn(self, sender: str) -> AsyncIterator[None]:
        """Waits until a question that has a `place` may be answered. Raises ResourceError."""
        async with AsyncExitStack() as held:
            try:
                with waits.waiting("the replies to other guests"):
                    async with asyncio.timeout(GUEST_QUEUED_S):
                        await held.enter_async_context(self._queued[sender])
                        await held.enter_async_context(self._generating)
            except TimeoutError:
                raise ResourceError(_TOO_BUSY) from None
            yield


class GuestServer:
    """The request handlers for one link."""

    def __init__(
        self, api: Api, client: AsyncClient, suggestions: Suggestions, link: GuestLink
    ) -> None:
        self._api = api
        self._client = client
        self._suggestions = suggestions
        self._link = link
        self._rates = {
            what: SenderRates(per_s=per_minute / 60, burst=per_minute)
            for what, per_minute in (
                ("questions", GUEST_QUESTIONS_PER_MINUTE),
                ("suggestions", GUEST_SUGGESTIONS_PER_MINUTE),
                ("requests", GUEST_REQUESTS_PER_MINUTE),
            )
        }
        self._queue = _Queue()

    def app(self) -> web.Application:
        """The server's routes."""
        request_waits = RequestWaits()
        app = web.Application(
            client_max_size=GUEST_BODY_BYTES_MAX, middlewares=[self._guard, request_waits.track]
        )
        add_page(app, for_guests=True)
        MarkdownRoute().add_to(app)
        app.router.add_get("/v1/models", self.models)
        app.router.add_post("/v1/chat/completions", self.chat)
        app.router.add_get("/waits/{id}", request_waits.read)
        app.router.add_post("/suggestions", self.suggest)
        return app

    @web.middleware
    async def _guard(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Checks the link's secret and the limits, and turns every error into one sentence."""
        try:
            self._spend(request, "requests")
            is_invited = has_secret(request, self._link.token) and not self._link.has_expired
            if request.path not in PAGE_PATHS and not is_invited:
                raise web.HTTPUnauthorized(reason=_INVALID_LINK)
            async with asyncio.timeout(GUEST_REQUEST_S) as deadline:
                _DEADLINE.set(deadline)
                return await handler(request)
        except web.HTTPRequestEntityTooLarge:
            limit = format_size(GUEST_BODY_BYTES_MAX)
            why = f"a guest's conversation has up to {limit}: shorten it, or start a new chat"
            failure = Failure(413, why)
        except web.HTTPException as error:
            failure = Failure(error.status, error.reason)
        except TimeoutError:
            if request.writer.output_size and request.transport:  # too late for a status
                request.transport.abort()
            failure = Failure(503, _TOO_BUSY)
        except Exception as error:
            if request.transport is None:  # the guest has disconnected
                raise
            failure = failure_of(error)
        return web.json_response(failure.for_openai(), status=failure.status)

    async def models(self, request: web.Request) -> web.Response:
        """GET /v1/models: the community's release, or until there is one, the imported models."""
        return web.json_response({"object": "list", "data": await self._models()})

    async def chat(self, request: web.Request) -> web.StreamResponse:
        """POST /v1/chat/completions, always streamed."""
        self._spend(request, "questions")
        question = _Question.model_validate_json(await request.read())
        if question.model not in [row["id"] for row in await self._models()]:
            raise NotFoundError("guests cannot use that model: reload the page")
        fixed = {"stream": True, "truncation": "auto", "max_tokens": GUEST_REPLY_TOKENS_MAX}
        params = ChatRequest.model_validate(question.model_dump() | fixed)
        with self._queue.place(self._sender(request)):
            events = self._reply_in_turn(request, params)
            return await sse.stream(request, events, lambda why: [why.for_openai()])

    async def _reply_in_turn(
        self, request: web.Request, params: ChatRequest
    ) -> AsyncGenerator[sse.Event | str, None]:
        """It waits within the stream, whose keep-alives stop proxies and phones from giving up."""
        deadline, now = _DEADLINE.get(), asyncio.get_running_loop().time
        deadline.reschedule(now() + GUEST_QUEUED_S + GUEST_REQUEST_S)
        async with self._queue.turn(self._sender(request)):
            deadline.reschedule(now() + GUEST_REQUEST_S)
            completion = await self._api.chat_completion(request, params)
            async with aclosing(completion.chunks()) as chunks:
                async for chunk in chunks:
                    yield chunk

    async def suggest(self, request: web.Request) -> web.Response:
        """POST /suggestions: leaves {"name", "prompt", "reply"} for the node's owner."""
        self._spend(request, "suggestions")
        await self._check_community()
        given = _Correction.model_validate_json(await request.read())
        await asyncio.to_thread(self._suggestions.add, given, given.original, given.revisions)
        return web.json_response({})

    async def _models(self) -> list[dict[str, Any]]:
        await self._check_community()
        if (community := await self._client.session.community()) and community.release:
            return [{"id": community.name, "kind": "community", "capabilities": ["chat"]}]
        return await self._api.imported_models()

    async def _check_community(self) -> None:
        if await community_id_of(self._client) != self._link.community_id:
            raise web.HTTPUnauthorized(reason=_INVALID_LINK)

    def _spend(self, request: web.Request, what: str) -> None:
        if not self._rates[what].spend(self._sender(request), 1, monotonic()):
            raise web.HTTPTooManyRequests(reason=f"too many {what} came from here: wait a minute")

    def _sender(self, request: web.Request) -> str:
        """The guest's IP address. Only a proxy on this machine is believed about it."""
        if self._link.proxy_url and is_loopback(self._link.host):
            return request.headers.getall("X-Forwarded-For", [""])[-1].rpartition(",")[2].strip()
        return request.remote or ""


async def community_id_of(client: AsyncClient) -> str:
    """The id of the node's community, or ""."""
    community = await client.session.community()
    return community.community_id if community else ""
