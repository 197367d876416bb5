"""The routes behind the page's buttons. They act as the owner, so each needs the token.

Whether that key is a governor's is checked where it is for commands: by the client and its peers.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from aiohttp import web
from aiohttp.typedefs import Handler
from pydantic import BaseModel, Field, ValidationError

from p2pnet.api.async_client import AsyncClient
from p2pnet.base.datadir import default_data_dir
from p2pnet.base.tasks import cancellable
from p2pnet.community.charters import charters
from p2pnet.dashboard.governing import spreadsheets
from p2pnet.dashboard.governing.actions import ACTIONS, Action, Contribute
from p2pnet.dashboard.governing.files import Files
from p2pnet.dashboard.governing.runner import ActionRunner
from p2pnet.errors import UsageError
from p2pnet.gossip.statements import NODE_NAME_CHARS_MAX
from p2pnet.http_api.http_owner import Owner
from p2pnet.language.feedback.contributing import who_reads
from p2pnet.platforms.terminal import command_line

Join = Callable[[str, str], None]  # takes an invitation and the machine's name, and blocks


class _Invitation(BaseModel):
    link: str = Field(max_length=10_000)
    name: str = Field("", max_length=NODE_NAME_CHARS_MAX)


class _Submission(BaseModel):
    """A form's values, and the name of what it is about, such as a machine."""

    values: dict[str, Any]
    subject: str = Field("", max_length=300)


class GoverningRoutes:
    """The request handlers, for the owner of `data_dir`."""

    def __init__(
        self,
        client: AsyncClient,
        runner: ActionRunner,
        owner: Owner,
        data_dir: Path,
        files: Files,
        join: Join | None,
    ) -> None:
        self._files, self._join = files, join
        self._client = client
        self._runner = runner
        self._owner = owner
        self._data_dir = data_dir.absolute()

    def app(self) -> web.Application:
        """The routes, to be served under /governing."""
        app = web.Application(middlewares=[self._guard])
        app.router.add_post("/commands/{kind}", self.command)
        app.router.add_post("/actions/{kind}", self.start)
        app.router.add_get("/runs", self.runs)
        app.router.add_delete("/runs/{id}", self.dismiss)
        app.router.add_get("/invitations", self.invitations)
        app.router.add_post("/join", self.join)
        app.router.add_post("/uploads", self.upload)
        app.router.add_post("/uploads/preview", self.preview)
        return app

    @web.middleware
    async def _guard(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        self._owner.check_token(request)
        try:
            return await handler(request)
        except ValidationError as error:
            return web.json_response({"error": _why_invalid(error)}, status=400)
        except UsageError as error:
            return web.json_response({"error": str(error)}, status=409)

    async def command(self, request: web.Request) -> web.Response:
        """POST /commands/{kind}: the command for a form's values. Nothing is run."""
        _, shown = await self._read(request)
        return web.json_response({"command": shown["command"]})

    async def start(self, request: web.Request) -> web.Response:
        """POST /actions/{kind}: starts an action, and answers at once."""
        action, shown = await self._read(request)
        if action.uses_default_charter:
            await self._check_default_charter()
        return web.json_response(self._runner.start(action, shown).to_json(), status=202)

    async def runs(self, request: web.Request) -> web.Response:
        """GET /runs: the actions that are running, or whose result has not been dismissed."""
        return web.json_response([run.to_json() for run in self._runner.runs.values()])

    async def dismiss(self, request: web.Request) -> web.Response:
        """DELETE /runs/{id}."""
        await self._runner.dismiss(request.match_info["id"])
        return web.json_response({})

    async def invitations(self, request: web.Request) -> web.Response:
        """GET /invitations: as `p2pnet community invitations` and `p2pnet community ban`."""
        invitations, bans = await self._client.invitations(), await self._client.bans()
        return web.json_response({"invitations": invitations, "bans": bans})

    async def join(self, request: web.Request) -> web.Response:
        """POST /join: as `p2pnet join LINK --name NAME`. The node restarts, with this server."""
        given = _Invitation.model_validate_json(await request.read())
        if not given.name.isprintable():
            raise UsageError("the name has invisible characters: type it again")
        if self._join is None:
            raise UsageError(
                "this page cannot restart the node: stop that, and run `p2pnet join LINK "
                "--dashboard`"
            )
        await asyncio.to_thread(self._join, given.link, given.name.strip())
        return web.json_response({}, status=202)

    async def upload(self, request: web.Request) -> web.Response:
        """POST /uploads?name=FILE&sheet=NAME&header=no, with a table, which stays here."""
        name, sheet = request.query.get("name", ""), request.query.get("sheet", "")
        has_names = {"yes": True, "no": False}.get(request.query.get("header", ""))
        uploads = self._files.uploads
        found = await spreadsheets.receive(uploads, name, request.content, sheet, has_names)
        return web.json_response(found)

    async def preview(self, request: web.Request) -> web.Response:
        """POST /uploads/preview: what the action `contribute` would share, given its values."""
        chosen = Contribute.model_validate_json(await request.read(), context=self._files)
        found = await cancellable(spreadsheets.preview, chosen.path(), chosen.choice())
        return web.json_response(found | {"readers": await who_reads(self._client.session)})

    async def _read(self, request: web.Request) -> tuple[Action, dict[str, Any]]:
        if (kind := request.match_info["kind"]) not in ACTIONS:
            raise web.HTTPNotFound(reason="there is no such action")
        given = _Submission.model_validate_json(await request.read())
        action = ACTIONS[kind].model_validate(given.values, context=self._files)
        command = command_line("p2pnet", *action.command(), *_data_dir_flag(self._data_dir))
        shown = {"kind": kind, "subject": given.subject, "command": command}
        return action, shown | {"values": action.model_dump(exclude_unset=True)}

    async def _check_default_charter(self) -> None:
        """The page shows the community, so its buttons must not decide for another charter."""
        community_id = (await self._client.session.info()).community
        if not community_id:
            raise UsageError("this node is in no community: join one with `p2pnet join LINK`")
        if charters.chosen_id(self._data_dir, "", community_id) != community_id:
            raise UsageError(
                "your commands decide for another charter than this community's: switch back with "
                f"`p2pnet charter show {community_id}`"
            )


def _data_dir_flag(data_dir: Path) -> list[str]:
    with suppress(UsageError):  # there is no home directory
        if data_dir == default_data_dir().expanduser():
            return []
    return ["--data-dir", str(data_dir)]


def _why_invalid(error: ValidationError) -> str:
    first = error.errors(include_url=False)[0]
    field = str(first["loc"][0])[:40] if first["loc"] else "request"
    if first["type"] == "value_error":
        return str(first["ctx"]["error"])
    if first["type"] == "string_pattern_mismatch":
        return f"the {field} must be one word of letters and digits, as in week1"
    return f"check the {field}: {first['msg'].lower()}"
