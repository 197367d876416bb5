"""The HTTP server for a node's dashboard, chat, metrics and health checks.

It listens on loopback only, and refuses cross-origin requests. A route answers only the node's
owner (see `http_owner`), unless it is in `_OPEN`.
"""

from __future__ import annotations

import asyncio
import json
import re
import socket
from collections.abc import Awaitable, Callable
from contextlib import aclosing, closing
from functools import partial
from http.client import HTTPConnection, HTTPException
from importlib import resources
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import quote, urlsplit

from aiohttp import web

from p2pnet.api.async_client import AsyncClient
from p2pnet.base.datadir import DataDir
from p2pnet.client.inference.held_release import held_model
from p2pnet.client.rejections import rejections
from p2pnet.client.session import Session
from p2pnet.community.charters import charters
from p2pnet.community.membership import credits as credited
from p2pnet.dashboard import launch, metrics, view_model
from p2pnet.dashboard.community_poller import CommunityPoller, waiting_datasets
from p2pnet.dashboard.controls import Controls
from p2pnet.dashboard.governing.files import (
    SPREADSHEET_BYTES_MAX,
    Files,
    delete_abandoned_folders,
)
from p2pnet.dashboard.governing.routes import GoverningRoutes
from p2pnet.dashboard.governing.runner import ActionRunner
from p2pnet.dashboard.node_settings import NodeSettings, SettingsRoutes
from p2pnet.dashboard.watcher import Board, Watcher, node_session
from p2pnet.errors import LocalError, NotFoundError, P2PNetError, UsageError
from p2pnet.http_api.access import Access
from p2pnet.http_api.examples import ExampleRoutes
from p2pnet.http_api.guests.routes import GuestRoutes
from p2pnet.http_api.http_owner import Owner, is_secret
from p2pnet.http_api.http_server import (
    check_browsers_allow,
    listen,
    parse_address,
    rejection_reason,
    run_app,
)
from p2pnet.http_api.page import owner_url
from p2pnet.http_api.server import HTTP_BODY_BYTES_MAX, Api
from p2pnet.inspection.explain import explain
from p2pnet.log.entries import peek
from p2pnet.net import identity
from p2pnet.net.multiaddr import is_loopback
from p2pnet.records.member_keys import fingerprint
from p2pnet.v1 import control_pb2

if TYPE_CHECKING:
    from p2pnet.dashboard.dataset_review import DatasetReviewer

URL_FILE, TOKEN_FILE = "dashboard.url", "dashboard.token"  # in the data dir
VIEWERS_MAX = 16  # concurrent event streams
HEALTH_S = 2.0
HEALTH_BYTES_MAX = 4096
FIRST_VIEW_S = 30.0
PING_EVERY_S = 10.0  # heartbeat interval, to detect closed pages and a frozen node
# Browsers hide an event stream's comments from scripts.
_HEARTBEAT = b'data: {"name": "heartbeat", "value": null}\n\n'

_SCRIPTS = (
    "actions", "changes", "common", "community", "comparison", "dashboard", "fields", "forms",
    "machine", "machines", "models", "networks", "owner", "records", "releases", "review",
    "settings", "tabs", "training", "upload", "welcome",
)  # fmt: skip
_FILES = {
    "/": ("dashboard.html", "text/html"),
    **{f"/{name}.css": (f"{name}.css", "text/css") for name in ("dashboard", "controls")},
    **{f"/{name}.js": (f"{name}.js", "text/javascript") for name in _SCRIPTS},
}
_OPEN = (*_FILES, "/health", "/ready", "/metrics", "/open/{ticket}", "/downloads/{id}/{name}")
_CHAT = "/chat"  # its routes have the API's guard
_NOT_THE_OWNER = (
    "this dashboard is only for its node's user: open the address that `p2pnet dashboard` prints, "
    "or send the header `Authorization: Bearer TOKEN`, with the token at its end"
)
_HEADERS = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; "
    "connect-src 'self'; img-src 'self' data:; base-uri 'none'; form-action 'none'; "
    "frame-src 'self'; frame-ancestors 'none'",
    "Cross-Origin-Resource-Policy": "same-origin",
    "X-Frame-Options": "SAMEORIGIN",  # for the chat page
    "X-Content-Type-Options": "nosniff",
    "Cache-Control": "no-store",
}

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


class Dashboard:
    """The request handlers.

    Args:
        session: has the node's key.
        client: has the owner's key.
        in_node: whether they run in the node's process.
        node: restarts that node.
    """

    def __init__(
        self,
        session: Session,
        client: AsyncClient,
        data_dir: Path,
        token: str,
        *,
        in_node: bool,
        node: NodeSettings | None = None,
    ) -> None:
        self._client = client
        self._runner = ActionRunner(lambda: AsyncClient(data_dir=data_dir))
        self._data_dir = data_dir
        self._in_node, self._node = in_node, node
        self._files = Files()
        self._session = session
        self._watch = Watcher(session, self._poll_community)
        self._pages = 0
        self._owner = Owner(token)
        self._reviewer: DatasetReviewer | None = None

    def app(self) -> web.Application:
        """The server's routes."""
        app = web.Application(client_max_size=HTTP_BODY_BYTES_MAX, middlewares=[self._guard])
        controls = Controls(self._session)
        for path in _FILES:
            app.router.add_get(path, _file)
        app.router.add_get("/metrics", self.metrics)
        app.router.add_get("/health", self.health)
        app.router.add_get("/ready", self.ready)
        app.router.add_get("/changes", self.changes)
        app.router.add_get("/history", self.history)
        app.router.add_get("/charter", self.charter)
        app.router.add_get("/credits", self.credits)
        app.router.add_get("/contributions", self.contributions)
        app.router.add_get("/contributions/{id}", self.review)
        app.router.add_get("/rejections", self.rejections)
        app.router.add_post("/pause", controls.pause)
        app.router.add_post("/resume", controls.resume)
        app.router.add_get("/owner", self.owner)
        app.router.add_get("/open/{ticket}", partial(launch.redeem, self._owner))
        app.router.add_get("/downloads/{id}/{name}", self.download)
        SettingsRoutes(self._node, self._owner, self._is_busy).add_to(app)
        join = self._node.join if self._node else None
        governing = GoverningRoutes(
            self._client, self._runner, self._owner, self._data_dir, self._files, join
        )
        app.add_subapp("/governing", governing.app())
        api = Api(self._client, Access(owner=self._owner, prefix=_CHAT))
        chat = api.app()
        ExampleRoutes(self._client, self._data_dir, self._owner).add_to(chat)
        guests = GuestRoutes(
            api, self._client, self._data_dir, self._owner, persistent=self._in_node
        )
        guests.add_to(chat)
        app.add_subapp(_CHAT, chat)

        async def close(app: web.Application) -> None:
            self._watch.close()
            await self._runner.close()
            self._files.close()

        app.on_startup.append(lambda _: asyncio.to_thread(delete_abandoned_folders))
        app.on_cleanup.append(close)
        return app

    @web.middleware
    async def _guard(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Checks access, and turns every error into a one-sentence JSON response."""
        if no := rejection_reason(request):
            return _error(403, no)
        if not await self._admits(request):
            return _error(403, _NOT_THE_OWNER)
        try:
            response = await handler(request)
        except web.HTTPException as error:
            return _error(error.status, f"{request.path}: {error.reason}")
        except NotFoundError as error:
            return _error(404, str(error))
        except UsageError as error:
            return _error(400 if request.path == "/history" else 503, str(error))
        except P2PNetError as error:
            return _error(503, str(error))
        except TimeoutError:
            return _error(503, "the node does not answer in time")
        if not response.prepared:
            for name, value in _HEADERS.items():
                response.headers.setdefault(name, value)  # the chat page has its own policy
        return response

    async def _admits(self, request: web.Request) -> bool:
        resource = request.match_info.route.resource
        path = resource.canonical if resource else ""
        if path in _OPEN or path.startswith(f"{_CHAT}/"):
            return True
        # A browser's EventSource cannot send a header.
        if path == "/changes" and is_secret(request.query.get("token", ""), self._owner.token):
            return True
        return await self._owner.is_caller(request)

    def _is_busy(self) -> bool:
        return any(run.to_json()["state"] == "running" for run in self._runner.runs.values())

    async def _poll_community(self, board: Board) -> None:
        runner = self._runner
        poller = CommunityPoller(
            self._session, board, lambda: runner.finished, runner.delete_comparisons
        )
        await poller.run(with_timeline=True)

    async def owner(self, request: web.Request) -> web.Response:
        """GET /owner: the owner's public key and its fingerprint, and the address of the chat.

        `holds_model` is whether the node can chat even if no network is listed.
        """
        self._owner.check_token(request)
        key, chat = self._client.owner().peer_id, owner_url("chat", self._owner.token)
        held = await held_model(self._session)
        holds_model = held is not None and bool(peek(held.held_graph, "tokenizer"))
        return web.json_response(
            {
                "key": key,
                "fingerprint": fingerprint(key),
                "key_file": str(self._data_dir / "owner"),
                "chat": chat,
                "holds_model": holds_model,
                "upload_bytes_max": SPREADSHEET_BYTES_MAX,
            }
        )

    async def download(self, request: web.Request) -> web.FileResponse:
        """GET /downloads/{id}/{name}. A link cannot send the token, so the id is the secret."""
        file = self._files.exports.file(request.match_info["id"], request.match_info["name"])
        headers = {"Content-Type": "application/octet-stream", **_attachment(file.name)}
        return web.FileResponse(file, headers=headers)

    async def metrics(self, request: web.Request) -> web.Response:
        """GET /metrics, for Prometheus. Only the owner gets the networks' names."""
        sample = await metrics.sample_all(self._session)
        if not await self._owner.is_caller(request):
            sample = sample.without_names()
        text, kind = metrics.write(sample, request.headers.get("Accept", ""), in_node=self._in_node)
        return web.Response(body=text, headers={"Content-Type": kind})

    async def health(self, request: web.Request) -> web.Response:
        """GET /health: 200 while the node answers."""
        info = await self._session.ask_node(control_pb2.InfoRequest(), HEALTH_S)
        return web.json_response({"status": "ok", "peer_id": info.peer_id})

    async def ready(self, request: web.Request) -> web.Response:
        """GET /ready: 200 while the node is connected to its swarm."""
        async with asyncio.timeout(HEALTH_S):
            sample = await metrics.sample_node(self._session)
        if sample.ready:
            return web.json_response({"status": "ready", "members": len(sample.others) + 1})
        return _error(503, "no other member can be reached yet")

    async def changes(self, request: web.Request) -> web.StreamResponse:
        """GET /changes: the view model, as server-sent events."""
        if self._pages >= VIEWERS_MAX:
            return _error(503, f"{VIEWERS_MAX} dashboards are open already: close some")
        self._pages += 1
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
        response.headers.update(_HEADERS)
        try:
            await response.prepare(request)
            async with aclosing(self._watch.changes()) as parts:
                next_part = asyncio.ensure_future(anext(parts))
                try:
                    while True:
                        done, _ = await asyncio.wait([next_part], timeout=PING_EVERY_S)
                        if not done:
                            await response.write(_HEARTBEAT)
                            continue
                        await response.write(f"data: {next_part.result()}\n\n".encode())
                        next_part = asyncio.ensure_future(anext(parts))
                finally:
                    next_part.cancel()
                    await asyncio.wait([next_part])
        except (ConnectionResetError, StopAsyncIteration):  # an open page reconnects
            return response
        finally:
            self._pages -= 1

    async def history(self, request: web.Request) -> web.Response:
        """GET /history?of=NETWORK/VNODE, from the network's signed log."""
        of = request.query.get("of", "")
        if not of.partition("/")[2]:
            raise UsageError("specify the VNode: /history?of=NETWORK/VNODE")
        async with asyncio.timeout(FIRST_VIEW_S):
            return web.json_response(view_model.history_of(await explain(self._session, of)))

    async def charter(self, request: web.Request) -> web.Response:
        """GET /charter: the charter in force and its proposals; null if the node follows none."""
        async with asyncio.timeout(FIRST_VIEW_S):
            return web.json_response(await charters.dashboard_json(self._session, self._data_dir))

    async def credits(self, request: web.Request) -> web.Response:
        """GET /credits?of=NETWORK, as `p2pnet credits`; with `&as=csv` for spreadsheets."""
        async with asyncio.timeout(FIRST_VIEW_S):
            network = await self._session.find(request.query.get("of", ""))
            rows = await credited.credits(self._session, self._data_dir, network)
        if request.query.get("as") != "csv":
            return web.json_response(rows)
        header = _attachment(f"{network.name}-credits.csv")
        return web.Response(text=credited.as_csv(rows), content_type="text/csv", headers=header)

    async def contributions(self, request: web.Request) -> web.Response:
        """GET /contributions: the datasets that wait for a governor, and the removed ones."""
        async with asyncio.timeout(FIRST_VIEW_S):
            return web.json_response(await waiting_datasets(self._session, or_removed=True))

    async def rejections(self, request: web.Request) -> web.Response:
        """GET /rejections: the owner's datasets that a governor has lately rejected."""
        self._owner.check_token(request)
        async with asyncio.timeout(FIRST_VIEW_S):
            return web.json_response(await rejections(self._session, self._client.owner()))

    async def review(self, request: web.Request) -> web.Response:
        """GET /contributions/{id}?start=N, for the owner: a community's data may be private."""
        self._owner.check_token(request)
        start = request.query.get("start", "0")
        if not re.fullmatch(r"[0-9]{1,15}", start):
            raise web.HTTPBadRequest(reason="start must be a number of records")
        if self._reviewer is None:
            # Most dashboards never need the tokenizers that this loads.
            from p2pnet.dashboard.dataset_review import DatasetReviewer

            self._reviewer = DatasetReviewer(self._client.session, self._client.owner().peer_id)
        return web.json_response(await self._reviewer.page(request.match_info["id"], int(start)))


def _attachment(name: str) -> dict[str, str]:
    return {"Content-Disposition": f"attachment; filename*=UTF-8''{quote(name)}"}


def _error(status: int, message: str) -> web.Response:
    return web.json_response({"error": message}, status=status, headers=_HEADERS)


async def _file(request: web.Request) -> web.Response:
    name, kind = _FILES[request.path]
    text = resources.files("p2pnet.dashboard").joinpath(f"static/{name}").read_text("utf-8")
    return web.Response(text=text, content_type=kind)


def listen_on_loopback(address: str) -> socket.socket:
    """Returns a listening socket for a loopback HOST:PORT; raises UsageError."""
    host, port = parse_address(address)
    check_browsers_allow(port)
    if not is_loopback(host):
        raise UsageError(
            f"others can reach {host}, and the dashboard is for this machine only: use "
            "127.0.0.1:PORT, and from elsewhere `ssh -L PORT:127.0.0.1:PORT THIS_MACHINE`"
        )
    return listen(address, "")


async def serve(
    data_dir: Path,
    listener: socket.socket,
    token: str,
    stop: asyncio.Event,
    *,
    in_node: bool = False,
    node: NodeSettings | None = None,
) -> None:
    """Serves the dashboard of the node in `data_dir` on a listening socket, until `stop` is set.

    Raises:
        UsageError: no node runs there.
    """
    async with node_session(data_dir) as session, AsyncClient(data_dir=data_dir) as client:
        dashboard = Dashboard(
            session, client, DataDir(data_dir).path, token, in_node=in_node, node=node
        )
        await run_app(dashboard.app(), listener, stop)


def running_dashboard(data_dir: Path) -> tuple[str, str] | None:
    """Returns the URL and the token of the dashboard that the node in `data_dir` serves, if any."""
    try:
        url = (data_dir.expanduser() / URL_FILE).read_text()
        token = (data_dir.expanduser() / TOKEN_FILE).read_text()
        peer_id = identity.load(data_dir.expanduser() / "identity").peer_id
        where = urlsplit(url)
        with closing(
            HTTPConnection(where.hostname or "", where.port, timeout=HEALTH_S)
        ) as connection:
            connection.request("GET", "/health")
            reply = json.loads(connection.getresponse().read(HEALTH_BYTES_MAX))
    # the node was killed, and left a stale file
    except (OSError, ValueError, HTTPException, LocalError):
        return None
    return (url, token) if isinstance(reply, dict) and reply.get("peer_id") == peer_id else None
