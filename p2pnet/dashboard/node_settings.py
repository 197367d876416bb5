"""The routes that change the node's limits, and leave its community. Both restart the node."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict
from typing import Annotated, Protocol

from aiohttp import web
from pydantic import StringConstraints, TypeAdapter, ValidationError

from p2pnet.errors import UsageError
from p2pnet.http_api.http_owner import Owner
from p2pnet.node.node_config import LimitFlag

_TEXTS = TypeAdapter(
    dict[str, Annotated[str, StringConstraints(strip_whitespace=True, max_length=100)]]
)


class NodeSettings(Protocol):
    """What a dashboard can do with the node in whose process it runs."""

    def join(self, invitation: str, name: str) -> None:
        """Restarts it as a member of a community."""

    def limits(self) -> Sequence[LimitFlag]:
        """Its limits."""

    def change_limits(self, texts: Mapping[str, str]) -> bool:
        """Restarts it with some limits, by flag. Returns False if it has them already."""

    def losses(self) -> list[str]:
        """What its community would lose with it."""

    def leave(self) -> None:
        """Deletes its community's files, and restarts it alone."""


class SettingsRoutes:
    """The request handlers, which need the owner's token.

    Args:
        is_busy: whether an action runs, which a restart would end.
    """

    def __init__(
        self, node: NodeSettings | None, owner: Owner, is_busy: Callable[[], bool]
    ) -> None:
        self._node, self._owner, self._is_busy = node, owner, is_busy

    def add_to(self, app: web.Application) -> None:
        """Adds the routes to a server."""
        app.router.add_get("/limits", self.limits)
        app.router.add_put("/limits", self.change_limits)
        app.router.add_get("/membership", self.losses)
        app.router.add_delete("/membership", self.leave)

    async def limits(self, request: web.Request) -> web.Response:
        """GET /limits: a list of `LimitFlag`."""
        return web.json_response([asdict(limit) for limit in self._node_for(request).limits()])

    async def change_limits(self, request: web.Request) -> web.Response:
        """PUT /limits with {FLAG: TEXT}: as these flags of `p2pnet join`. Returns {"restarts"}."""
        node = self._node_for(request)
        try:
            texts = _TEXTS.validate_json(await request.read())
        except ValidationError:
            raise web.HTTPBadRequest(reason='write limits like {"memory": "4GiB"}') from None
        return web.json_response({"restarts": await asyncio.to_thread(node.change_limits, texts)})

    async def losses(self, request: web.Request) -> web.Response:
        """GET /membership: {"warnings"}, as `p2pnet community leave` would give them."""
        losses = await asyncio.to_thread(self._node_for(request).losses)
        return web.json_response({"warnings": losses})

    async def leave(self, request: web.Request) -> web.Response:
        """DELETE /membership: as `p2pnet community leave --yes`, and then `join --dashboard`."""
        await asyncio.to_thread(self._node_for(request).leave)
        return web.json_response({"restarts": True})

    def _node_for(self, request: web.Request) -> NodeSettings:
        self._owner.check_token(request)
        if self._node is None:
            raise UsageError(
                "this page cannot restart the node: stop that, and run `p2pnet join --dashboard`"
            )
        if request.method in ("PUT", "DELETE") and self._is_busy():
            raise UsageError("a restart would end what is running on this page: wait for that")
        return self._node
