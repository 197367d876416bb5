"""The routes by which a node's owner creates and revokes the link, and reviews suggestions."""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path

from aiohttp import web

from p2pnet.api.async_client import AsyncClient
from p2pnet.errors import P2PNetError, UsageError
from p2pnet.http_api.guests.link import GuestLink, LinkFile, LinkRequest, own_hosts
from p2pnet.http_api.guests.server import GuestServer, community_id_of
from p2pnet.http_api.http_owner import Owner
from p2pnet.http_api.http_server import listen, run_app
from p2pnet.http_api.server import Api
from p2pnet.language.feedback.suggestions import Suggestions

logger = logging.getLogger(__name__)

GUEST_CONNECTIONS_MAX = 450  # a browser keeps six, and Linux usually allows a process 1,024
GUEST_LISTEN_EVERY_S = 10.0  # after a boot, the node may start before its network
GUEST_EXPIRY_CHECK_S = 10.0  # a timer would not count the time for which the machine sleeps


class GuestRoutes:
    """The request handlers, for the owner of `data_dir`. They run the guests' server.

    Args:
        persistent: the link outlasts a restart. Only one process of a data dir may set this.
    """

    def __init__(
        self, api: Api, client: AsyncClient, data_dir: Path, owner: Owner, *, persistent: bool
    ) -> None:
        self._api = api
        self._client = client
        self._owner = owner
        self._suggestions = Suggestions(data_dir)
        self._file = LinkFile(data_dir) if persistent else None
        self._link: GuestLink | None = None
        self._serving: asyncio.Task[None] | None = None
        self._problem = ""  # why the stored link does not work

    def add_to(self, app: web.Application) -> None:
        """Adds the routes to a server, with which the guests' server starts and ends."""
        app.router.add_get("/guests", self.status)
        app.router.add_post("/guests", self.create)
        app.router.add_delete("/guests", self.revoke)
        app.router.add_get("/suggestions", self.suggestions)
        app.router.add_post("/suggestions/{id}", self.accept)
        app.router.add_delete("/suggestions/{id}", self.dismiss)
        app.cleanup_ctx.append(self._lifetime)

    # The link

    async def status(self, request: web.Request) -> web.Response:
        """GET /guests: the link or null, any problem with it, and how many suggestions wait."""
        self._owner.check_token(request)
        hosts = await asyncio.to_thread(own_hosts)
        link, problem, shown = self._link, self._problem, None
        if link:
            shown = {
                "url": link.url,
                "qr": await asyncio.to_thread(link.qr_code),
                "host": link.host,
                "port": link.port,
                "has_proxy": bool(link.proxy_url),
                "expires_at_ms": link.expires_at_ms,
            }
            if link.host not in hosts:
                problem = "this machine's address has changed: revoke the link, and create another"
            elif link.community_id != await community_id_of(self._client):
                problem = "your community has changed: revoke the link, and create another"
        return web.json_response(
            {
                "link": shown,
                "problem": problem,
                "hosts": hosts,
                "persistent": self._file is not None,
                "suggestions": await asyncio.to_thread(self._suggestions.count),
            }
        )

    async def create(self, request: web.Request) -> web.Response:
        """POST /guests: makes a link for a `LinkRequest`, and listens. Returns as `status`."""
        self._owner.check_token(request)
        wanted = LinkRequest.model_validate_json(await request.read())
        await asyncio.to_thread(wanted.check)
        link = wanted.new_link(await community_id_of(self._client))
        if self._link:
            raise UsageError("there is a link already: revoke it first")
        listener = listen(link.host_and_port, link.token)
        link.port = listener.getsockname()[1]
        try:
            if self._file:
                self._file.write(link)
        except P2PNetError:
            listener.close()
            raise
        self._problem = ""
        self._start(link, listener)
        return await self.status(request)

    async def revoke(self, request: web.Request) -> web.Response:
        """DELETE /guests: closes the listener, and ends guests' replies. Returns as `status`."""
        self._owner.check_token(request)
        try:
            if self._file:
                self._file.delete()
        finally:
            await self._stop()
        return await self.status(request)

    async def _lifetime(self, app: web.Application) -> AsyncIterator[None]:
        try:
            if self._file and (link := self._file.read()):
                self._start(link, None if link.has_expired else self._listen_again(link))
        except P2PNetError as error:
            self._report(error)
        yield
        await self._stop()

    def _start(self, link: GuestLink, listener: socket.socket | None) -> None:
        self._link = link
        self._serving = asyncio.create_task(self._serve_until_expired(link, listener))

    async def _stop(self) -> None:
        serving = self._serving
        self._link, self._serving, self._problem = None, None, ""
        if serving:
            if not serving.cancelling():  # a second time would interrupt its cleanup
                serving.cancel()
            await asyncio.wait([serving])

    async def _serve_until_expired(self, link: GuestLink, listener: socket.socket | None) -> None:
        async with asyncio.TaskGroup() as tasks:
            serving = tasks.create_task(self._serve(link, listener))
            while not link.has_expired:  # noqa: ASYNC110
                await asyncio.sleep(GUEST_EXPIRY_CHECK_S)
            serving.cancel()
        self._link, self._problem = None, "your link has expired: create another"
        if self._file:
            with suppress(P2PNetError):  # it stays expired
                self._file.delete()

    async def _serve(self, link: GuestLink, listener: socket.socket | None) -> None:
        while listener is None:
            await asyncio.sleep(GUEST_LISTEN_EVERY_S)
            listener = self._listen_again(link)
        self._problem = ""
        app = GuestServer(self._api, self._client, self._suggestions, link).app()
        await run_app(app, listener, asyncio.Event(), connections_max=GUEST_CONNECTIONS_MAX)

    def _listen_again(self, link: GuestLink) -> socket.socket | None:
        try:
            return listen(link.host_and_port, link.token)
        except UsageError as error:
            self._report(error)
            return None

    def _report(self, error: P2PNetError) -> None:
        if self._problem != str(error):
            self._problem = str(error)
            logger.warning("the guests' link does not work: %s", error)

    # Suggestions

    async def suggestions(self, request: web.Request) -> web.Response:
        """GET /suggestions: those that wait, oldest first."""
        self._owner.check_token(request)
        found = await asyncio.to_thread(self._suggestions.read)
        return web.json_response([{"id": key, **each.model_dump()} for key, each in found.items()])

    async def accept(self, request: web.Request) -> web.Response:
        """POST /suggestions/{id}: makes it one of the owner's examples."""
        self._owner.check_token(request)
        await asyncio.to_thread(self._suggestions.accept, request.match_info["id"])
        return web.json_response({})

    async def dismiss(self, request: web.Request) -> web.Response:
        """DELETE /suggestions/{id}."""
        self._owner.check_token(request)
        await asyncio.to_thread(self._suggestions.dismiss, request.match_info["id"])
        return web.json_response({})
