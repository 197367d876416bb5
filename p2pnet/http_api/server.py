"""An OpenAI- and Anthropic-compatible HTTP server for the language models of a swarm.

A client that disconnects cancels its generation. Parsing, rendering and tokenizing run in threads,
so that a long request delays no other.
"""

from __future__ import annotations

import asyncio
import json
import logging
import socket
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any, TypeVar

from aiohttp import web
from aiohttp.typedefs import Handler
from pydantic import BaseModel, StrictBool

from p2pnet.api.async_client import AsyncClient
from p2pnet.api.async_network import AsyncNetwork
from p2pnet.base.core import keep_latest
from p2pnet.base.redaction import redacted
from p2pnet.base.tasks import all_of
from p2pnet.client.inference.chat_lookup import find_for_chat
from p2pnet.client.inference.held_release import held_model
from p2pnet.client.inference.prompt_choice import choice_of
from p2pnet.client.networks import is_pinned, runs_in
from p2pnet.errors import NotFoundError, P2PNetError, ResourceError, UnreachableError, UsageError
from p2pnet.http_api import inference, sse
from p2pnet.http_api.access import Access, is_preflight
from p2pnet.http_api.anthropic import (
    CountTokensRequest,
    Message,
    MessagesRequest,
    model_info,
)
from p2pnet.http_api.content_blocks import BlockEncoder
from p2pnet.http_api.embeddings import EmbeddingRequest
from p2pnet.http_api.errors import Failure, failure_of
from p2pnet.http_api.examples import ExampleRoutes
from p2pnet.http_api.http_server import run_app
from p2pnet.http_api.inference import Generation
from p2pnet.http_api.markdown import MarkdownRoute
from p2pnet.http_api.openai_replies import ChatCompletion, Completion, TextCompletion
from p2pnet.http_api.openai_requests import ChatRequest, CompletionRequest
from p2pnet.http_api.page import add_page
from p2pnet.http_api.request_waits import RequestWaits
from p2pnet.http_api.responses import Response, ResponsesRequest
from p2pnet.language.generation.generator import TextGenerator
from p2pnet.language.text.tokenizer import Tokenizer
from p2pnet.records.community import Community
from p2pnet.records.manifest import is_network_id

logger = logging.getLogger(__name__)

HTTP_BODY_BYTES_MAX = 16 << 20
LIST_S = 10.0  # how long the model list is cached
NETWORKS_MAX = 256
UNUSED_S = 300.0  # after this long, a model and its tokenizer are dropped when another is loaded
NOTICES_MAX = 256  # distinct warnings about unused hints that are remembered
NOTICE_CHARACTERS_MAX = 500
LOCAL_HEADER = "X-Local-Only"  # with any value: the prompt must stay on this machine

A = TypeVar("A", bound=BaseModel)


class _ReadersChoice(BaseModel):
    only_local: StrictBool


class Api:
    """The handlers of all requests. With `releases_only`, other networks seem not to exist.

    With `local`, no prompt leaves this machine.
    """

    def __init__(
        self,
        client: AsyncClient,
        access: Access,
        *,
        releases_only: bool = False,
        local: bool = False,
    ) -> None:
        self._releases_only = releases_only
        self._local = local
        self._client = client
        self._access = access
        self._networks: dict[str, AsyncNetwork] = {}
        self._found_at: dict[str, float] = {}  # of releases, by ID@vNUMBER
        self._used_at: dict[str, float] = {}  # of `_networks`, least recent first
        self._listed: tuple[float, list[dict[str, Any]]] = (-LIST_S, [])
        self._notices: list[str] = []
        self._waits = RequestWaits()

    def app(self) -> web.Application:
        """The server's routes."""
        app = web.Application(
            client_max_size=HTTP_BODY_BYTES_MAX, middlewares=[self._guard, self._waits.track]
        )
        app.on_response_prepare.append(self._access.add_cors_headers)
        add_page(app)
        MarkdownRoute().add_to(app)
        app.router.add_get("/health", _health)
        app.router.add_get("/community", self.community)
        app.router.add_get("/readers", self.readers)
        app.router.add_put("/readers", self.choose_readers)
        app.router.add_get("/waits/{id}", self._waits.read)
        for base in ("/v1", "", "/v1/v1"):  # clients differ in whether the base URL includes /v1
            app.router.add_get(f"{base}/models", self.models)
            app.router.add_get(f"{base}/models/{{name}}", self.model)
            app.router.add_post(f"{base}/chat/completions", self.chat)
            app.router.add_post(f"{base}/completions", self.complete)
            app.router.add_post(f"{base}/responses", self.respond)
            app.router.add_post(f"{base}/responses/input_tokens", self.count_input_tokens)
            app.router.add_post(f"{base}/messages", self.message)
            app.router.add_post(f"{base}/messages/count_tokens", self.count_tokens)
            app.router.add_post(f"{base}/embeddings", self.embed)
        return app

    @web.middleware
    async def _guard(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Checks access, and converts every error to the protocol's format."""
        if refused := await self._access.refusal(request):
            status, reason = refused
            code = "invalid_api_key" if status == 401 else None
            return _failed(request, Failure(status, reason, code=code))
        if is_preflight(request):
            return web.Response(status=204)
        try:
            return await handler(request)
        except web.HTTPException as error:
            return _failed(request, Failure(error.status, f"{request.path}: {error.reason}"))
        except Exception as error:
            if request.transport is None:  # the client has disconnected
                raise
            return _failed(request, failure_of(error))

    # Models

    async def community(self, request: web.Request) -> web.Response:
        """GET /community: its name and current release, for the chat page; null outside one."""
        if (community := await self._client.session.community()) is None:
            return web.json_response(None)
        release = community.release.network_id if community.release else None
        return web.json_response({"name": community.name, "release": release})

    async def readers(self, request: web.Request) -> web.Response:
        """GET /readers?model=NAME: {"local", "only_local", "text", "awaited"}, who sees a prompt.

        It is null outside a community, where any host may, unless prompts must stay here. `awaited`
        is the new release for which an earlier model still answers, or null. With `only_local`, a
        request fails if this machine cannot answer, and `text` says so if it cannot now.
        """
        local = self._is_local(request)
        if not local and await self._client.session.community() is None:
            return web.json_response(None)
        if not (name := request.query.get("model")):
            raise UsageError("name a model, as in /readers?model=NAME")
        network = await self._network(name, local=local)
        network = network.local() if local else network
        try:
            text, stays_here = await network.who_answers(), await network.runs_locally()
        except ResourceError as error:
            text, stays_here = f"Not available: {redacted(str(error))}.", True
        if name != network.name and text.startswith(f"{network.name} "):  # a community's name
            text = f"{name} ({network.name}){text.removeprefix(network.name)}"
        is_allowed = not local and (await choice_of(self._client.session)).read() is False
        found = {"text": text, "local": stays_here, "only_local": stays_here and not is_allowed}
        return web.json_response(found | {"awaited": network.info.stands_in_for or None})

    async def choose_readers(self, request: web.Request) -> web.Response:
        """PUT /readers with {"only_local"}: stores the owner's choice for all programs."""
        if not await self._access.owner.is_caller(request):
            raise web.HTTPForbidden(reason="only this machine's user can choose who sees prompts")
        local = (await _read(request, _ReadersChoice)).only_local
        if self._local and not local:
            raise UsageError("this server was started with --local: restart it with --no-local")
        await asyncio.to_thread((await choice_of(self._client.session)).choose, local=local)
        return web.json_response({})

    def _is_local(self, request: web.Request) -> bool:
        return self._local or LOCAL_HEADER in request.headers

    async def models(self, request: web.Request) -> web.Response:
        """GET /v1/models."""
        rows, page = await self._models(), dict[str, Any]()
        if _is_anthropic(request):
            rows, ids = list(map(model_info, rows)), [row["id"] for row in rows] or [None]
            page = {"has_more": False, "first_id": ids[0], "last_id": ids[-1]}
        return web.json_response({"object": "list", "data": rows, **page})

    async def model(self, request: web.Request) -> web.Response:
        """GET /v1/models/{name}."""
        name = request.match_info["name"]
        row = _model(name, (await self._generator(name)).tokenizer)
        community = await self._client.session.community()
        if community and community.name == name:
            row["kind"] = "community"
        else:
            row["kind"] = await _kind_of(await self._network(name))
        return web.json_response(model_info(row) if _is_anthropic(request) else row)

    async def imported_models(self) -> list[dict[str, Any]]:
        """The rows of /v1/models that nobody here has trained."""
        return [row for row in await self._models() if row["kind"] == "imported"]

    async def _models(self) -> list[dict[str, Any]]:
        read_at, rows = self._listed
        if read_at + LIST_S <= time.monotonic():
            names = [] if self._releases_only else await self._network_names()
            kinds = dict(zip(names, await asyncio.gather(*map(self._kind, names)), strict=True))
            if (community := await self._client.session.community()) and community.release:
                kinds[community.name] = "community"
            elif community and (held := await held_model(self._client.session)):
                kinds.setdefault(held.name, "imported")  # the trusted nodes may be off
            known = await asyncio.gather(*map(self._model, kinds))
            rows = [row | {"kind": kinds[row["id"]]} for row in known if row]
            # Clients preselect the first model, which must not be untrained or an unsigned release.
            rows.sort(key=lambda row: (row["kind"] != "community", row["kind"] != "imported"))
            self._listed = time.monotonic(), rows
        return rows

    async def _network_names(self) -> list[str]:
        try:
            networks = await self._client.networks()
        except UnreachableError:
            if await self._client.session.community() is None:
                raise
            return []  # a model that this machine holds needs no trusted node
        return [row["name"] for row in networks[:NETWORKS_MAX]]

    async def _kind(self, name: str) -> str:
        with suppress(P2PNetError):
            network = self._networks.get(name) or await self._find(name)
            return await _kind_of(self._remember(name, network))
        return "unknown"

    async def _model(self, name: str) -> dict[str, Any]:
        """A model's entry in the list; empty if the network is not a language model."""
        with suppress(P2PNetError):
            return _model(name, (await self._generator(name)).tokenizer)
        return {}

    async def _find(self, name: str) -> AsyncNetwork:
        is_member = await self._client.session.community() is not None
        return await (self._client.chat_model if is_member else self._client.network)(name)

    async def _network(self, name: str, *, local: bool = False) -> AsyncNetwork:
        """`local` prefers a release that this machine has. It does not restrict the result."""
        community = await self._client.session.community()
        if community is not None:  # networks end when its trusted nodes change
            self._networks = {
                key: net for key, net in self._networks.items() if runs_in(community, net.info)
            }
            if community.release_named(name):
                return await self._release(name, community, local=local)
        if self._releases_only:
            raise NotFoundError(f"there is no model {name!r} here: /v1/models lists the models")
        if name in self._networks:
            return self._use(name)
        try:
            found = await self._find(name)
        except NotFoundError:  # clients default to other providers' model names
            known = ", ".join(row["id"] for row in await self._models())
            there = f"there are {known}" if known else "add one with `p2pnet import`"
            raise NotFoundError(f"there is no model {name!r} in this swarm: {there}") from None
        # a charter's name is looked up each time, as its release may change
        return self._remember(found.info.network_id if is_network_id(name) else name, found)

    async def _release(self, name: str, community: Community, *, local: bool) -> AsyncNetwork:
        """The release that a community's name means now. A step is looked up each time."""
        named = community.release_named(name)
        if community.release and named == community.community_id:
            for key, network in list(self._networks.items()):
                is_current = network.info.release == community.release
                if is_current and (not local or await _runs_locally(network)):
                    return self._remember(key, network)
        elif named in self._networks and time.monotonic() < self._found_at.get(named, 0) + LIST_S:
            return self._use(named)  # later it may have been pruned
        info = await find_for_chat(self._client.session, name, local=local)
        found = AsyncNetwork(self._client, info)
        keep_latest(self._found_at, found.info.charter, time.monotonic(), NETWORKS_MAX)
        key = found.info.charter if "@" in named else f"{community.name}@{found.info.network_id}"
        if found.info.stands_in_for:
            key += f" for {found.info.stands_in_for}"
            if key not in self._networks:
                logger.warning(
                    "%s answers as %s until this machine has verified the new release, %s",
                    found.name, community.name, found.info.stands_in_for,
                )  # fmt: skip
        return self._remember(key, found)

    def _remember(self, name: str, found: AsyncNetwork) -> AsyncNetwork:
        self._networks.setdefault(name, found)
        found, since = self._use(name), time.monotonic() - UNUSED_S
        recent = {key for key, at in self._used_at.items() if at >= since} | {name}
        self._networks = {key: net for key, net in self._networks.items() if key in recent}
        return found

    def _use(self, name: str) -> AsyncNetwork:
        keep_latest(self._used_at, name, time.monotonic(), NETWORKS_MAX)
        return self._networks[name]

    async def _generator(self, name: str, *, local: bool = False) -> TextGenerator:
        network = await self._network(name, local=local)
        try:
            return await (network.local() if local else network).writer()
        except P2PNetError:  # it may have been resubmitted
            self._networks = {key: net for key, net in self._networks.items() if net is not network}
            raise

    async def embed(self, request: web.Request) -> web.Response:
        """POST /v1/embeddings."""
        params = await _read(request, EmbeddingRequest)
        generator = await self._generator(params.model, local=self._is_local(request))
        texts = await asyncio.to_thread(
            lambda: [generator.tokenizer.pieces(text, generator.context) for text in params.texts()]
        )
        vectors = iter(await all_of(generator.embed(piece) for pieces in texts for piece in pieces))
        rows = [
            params.row(index, [next(vectors) for _ in pieces], list(map(len, pieces)))
            for index, pieces in enumerate(texts)
        ]
        count = sum(len(piece) for pieces in texts for piece in pieces)
        usage = {"prompt_tokens": count, "total_tokens": count}
        return web.json_response(
            {"object": "list", "data": rows, "model": params.model, "usage": usage}
        )

    # Generation

    async def chat(self, request: web.Request) -> web.StreamResponse:
        """POST /v1/chat/completions."""
        params = await _read(request, ChatRequest)
        return await _send(request, await self.chat_completion(request, params))

    async def chat_completion(self, request: web.Request, params: ChatRequest) -> ChatCompletion:
        """Prepares the answer to a chat request that is already parsed."""
        return ChatCompletion(await self._generation(request, params))

    async def complete(self, request: web.Request) -> web.StreamResponse:
        """POST /v1/completions."""
        params = await _read(request, CompletionRequest)
        return await _send(request, TextCompletion(await self._generation(request, params), params))

    async def respond(self, request: web.Request) -> web.StreamResponse:
        """POST /v1/responses."""
        params = await _read(request, ResponsesRequest)
        return await self._reply_in_blocks(request, params.chat, Response(params))

    async def message(self, request: web.Request) -> web.StreamResponse:
        """POST /v1/messages."""
        params = await _read(request, MessagesRequest)
        return await self._reply_in_blocks(request, params.chat, Message(params.model))

    async def count_tokens(self, request: web.Request) -> web.Response:
        """POST /v1/messages/count_tokens."""
        count = await self._count(await _read(request, CountTokensRequest))
        return web.json_response({"input_tokens": count})

    async def count_input_tokens(self, request: web.Request) -> web.Response:
        """POST /v1/responses/input_tokens."""
        count = await self._count(await _read(request, ResponsesRequest))
        return web.json_response({"object": "response.input_tokens", "input_tokens": count})

    async def _count(self, params: CountTokensRequest | ResponsesRequest) -> int:
        generator = await self._generator(params.model)
        return await asyncio.to_thread(lambda: inference.count_tokens(generator, params.chat()))

    async def _reply_in_blocks(
        self, request: web.Request, translate: Callable[[], ChatRequest], protocol: BlockEncoder
    ) -> web.StreamResponse:
        """Generates a chat reply, and encodes it for /v1/responses or /v1/messages."""
        params = await asyncio.to_thread(translate)
        events = protocol.events(await self._generation(request, params))
        if params.stream:
            return await sse.stream(request, events, protocol.failed, protocol.keep_alive)
        async for _ in events:
            pass
        return web.json_response(protocol.whole())

    async def _generation(
        self, request: web.Request, params: ChatRequest | CompletionRequest
    ) -> Generation:
        """Prepares the replies, and raises every error that is known before generation."""
        generation = await asyncio.to_thread(
            Generation, await self._generator(params.model, local=self._is_local(request)), params
        )
        await generation.check()
        if generation.unused:
            self._log_unused(request.path, params.model, generation.unused)
        return generation

    def _log_unused(self, path: str, model: str, hints: Iterable[str]) -> None:
        """Warns only once, as agents send the same hints with every request."""
        line = f"{path} with {model} does not use: {', '.join(dict.fromkeys(hints))}"
        line = " ".join(line[:NOTICE_CHARACTERS_MAX].split())
        if line not in self._notices:
            self._notices = [*self._notices, line][-NOTICES_MAX:]
            logger.warning("%s", line)


async def _kind_of(network: AsyncNetwork) -> str:
    """A "snapshot" was made as a release, even if no governor has signed it."""
    if (await network.graph()).trainable:
        return "trainable"
    return "snapshot" if is_pinned(network.info) else "imported"


async def _runs_locally(network: AsyncNetwork) -> bool:
    with suppress(ResourceError, UnreachableError):  # then an earlier release may
        return await network.runs_locally()
    return False


async def _read(request: web.Request, kind: type[A]) -> A:
    def parse(body: bytes) -> A:
        try:
            given = json.loads(body)
        except (ValueError, RecursionError):
            raise UsageError("the body is not JSON") from None
        return kind.model_validate(given)

    return await asyncio.to_thread(parse, await request.read())


async def _send(request: web.Request, completion: Completion) -> web.StreamResponse:
    if completion.streams:
        return await sse.stream(request, completion.chunks(), lambda why: [why.for_openai()])
    return web.json_response(await completion.whole())


def _model(name: str, tokenizer: Tokenizer) -> dict[str, Any]:
    able = {
        "chat": tokenizer.converses,
        "completion": tokenizer.writes,
        "embedding": bool(tokenizer.pooling),
    }
    return {
        "id": name, "object": "model", "created": 0, "owned_by": "p2pnet",
        "capabilities": [capability for capability, can in able.items() if can],
    }  # fmt: skip


def _is_anthropic(request: web.Request) -> bool:
    return "anthropic-version" in request.headers or "messages" in request.path.split("/")


def _failed(request: web.Request, failure: Failure) -> web.Response:
    body = failure.for_anthropic() if _is_anthropic(request) else failure.for_openai()
    return web.json_response(body, status=failure.status)


async def _health(request: web.Request) -> web.Response:
    return web.json_response({"status": "ok"})


async def serve(
    client: AsyncClient,
    listener: socket.socket,
    access: Access,
    stop: asyncio.Event,
    data_dir: Path | None = None,
    *,
    releases_only: bool = False,
    local: bool = False,
) -> None:
    """Serves requests on a listening socket until `stop` is set.

    With a `data_dir`, its owner can save and contribute examples in the chat page.
    """
    app = Api(client, access, releases_only=releases_only, local=local).app()
    if data_dir is not None:
        ExampleRoutes(client, data_dir, access.owner).add_to(app)
    await run_app(app, listener, stop)
