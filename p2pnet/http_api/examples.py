"""The routes by which the chat page saves, lists, contributes and withdraws training examples.

They read private conversations, and publish under the user's key. So the API's key, which other
people and programs may have, is not enough: they also need the token of the data dir's owner.
"""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Annotated, Any, Literal

from aiohttp import web
from pydantic import AwareDatetime, BaseModel, Field

from p2pnet.api.async_client import AsyncClient
from p2pnet.client.rejections import rejections
from p2pnet.community.dataset_withdrawal import report, report_lines
from p2pnet.errors import UsageError
from p2pnet.http_api.http_owner import Owner
from p2pnet.language.feedback import contributing
from p2pnet.language.feedback.revisions import REVISIONS_MAX, Revision
from p2pnet.language.feedback.saved_examples import SavedExamples, new_example


class _Turn(BaseModel):
    role: Literal["system", "user", "assistant"]
    content: str


class _SaveRequest(BaseModel):
    prompt: list[_Turn]
    reply: str
    rejected: str | None = None
    replaces: str | None = None  # the id of the example that was edited
    # See `SavedExamples.save`:
    original: str | None = None
    revisions: Annotated[list[Revision], Field(max_length=REVISIONS_MAX)] = []
    saved_at: AwareDatetime | None = None


class _ContributeRequest(BaseModel):
    reviewed: set[str]
    withdraws_earlier: bool = False  # the texts that were changed or deleted since the last one


class _WithdrawRequest(BaseModel):
    examples: set[str] | None  # None: all


class ExampleRoutes:
    """The request handlers, for the owner of `data_dir`."""

    def __init__(self, client: AsyncClient, data_dir: Path, owner: Owner) -> None:
        self._client, self._data_dir = client, data_dir
        self._saved = SavedExamples(data_dir)
        self._owner = owner
        self._contributing = asyncio.Lock()

    def add_to(self, app: web.Application) -> None:
        """Adds the routes to a server."""
        app.router.add_get("/examples", self.examples)
        app.router.add_post("/examples", self.save)
        app.router.add_delete("/examples/{id}", self.delete)
        app.router.add_get("/contribution", self.contribution)
        app.router.add_post("/contribution", self.contribute)
        app.router.add_post("/withdrawal", self.withdraw)

    async def examples(self, request: web.Request) -> web.Response:
        """GET /examples: the saved examples, oldest first. This needs no peers."""
        self._owner.check_token(request)
        found = await asyncio.to_thread(self._saved.read)
        dates = await asyncio.to_thread(self._saved.dates)
        rows = [
            {"id": name, "saved_at": dates[name].isoformat(), **example}
            for name, example in found.items()
            if name in dates
        ]
        return web.json_response({"folder": str(self._saved.folder), "examples": rows})

    async def save(self, request: web.Request) -> web.Response:
        """POST /examples: saves a reply, or with `rejected` a preference pair."""
        self._owner.check_token(request)
        given = _SaveRequest.model_validate_json(await request.read())
        prompt = [turn.model_dump() for turn in given.prompt]
        example = new_example(prompt, given.reply, given.rejected)
        name = await asyncio.to_thread(
            self._saved.save,
            example,
            given.original,
            given.revisions,
            given.saved_at,
            given.replaces,
        )
        return web.json_response({"id": name})

    async def delete(self, request: web.Request) -> web.Response:
        """DELETE /examples/{id}."""
        self._owner.check_token(request)
        await asyncio.to_thread(self._saved.delete, request.match_info["id"])
        return web.json_response({})

    async def contribution(self, request: web.Request) -> web.Response:
        """GET /contribution: who could read one, the user's last one, and any later rejection."""
        self._owner.check_token(request)
        session, author = self._client.session, self._client.owner()
        last = await contributing.last_contribution(session, author)
        rejected = [
            row["text"]
            for row in await rejections(session, author)
            if row["are_chat_examples"] and not (last and last["created_at_ms"] > row["at_ms"])
        ]
        readers = await contributing.who_reads(session)
        return web.json_response({"readers": readers, "last": last, "rejected": rejected[:1]})

    async def contribute(self, request: web.Request) -> web.Response:
        """POST /contribution: contributes the saved examples, if `reviewed` has just their ids."""
        self._owner.check_token(request)
        given = _ContributeRequest.model_validate_json(await request.read())
        if self._contributing.locked():
            raise UsageError("your examples are being contributed already: wait for that")
        async with self._contributing:
            examples = await asyncio.to_thread(self._saved.read)
            if given.reviewed != set(examples):
                raise UsageError("the saved examples have changed: review them again")
            session, owner = self._client.session, self._client.owner()
            dates, withdrawn = await asyncio.to_thread(self._saved.dates), []
            if given.withdraws_earlier:
                done = await contributing.take_back_earlier(
                    session, owner, self._data_dir, examples
                )
                withdrawn = await self._in_words(done)
            row = await contributing.contribute(session, owner, examples, dates)
        return web.json_response(row | {"withdrawn": withdrawn})

    async def withdraw(self, request: web.Request) -> web.Response:
        """POST /withdrawal: takes back some examples, or all, which then stay on this machine."""
        self._owner.check_token(request)
        ids = _WithdrawRequest.model_validate_json(await request.read()).examples
        async with self._contributing:
            session, owner = self._client.session, self._client.owner()
            done = await contributing.take_back(session, owner, self._data_dir, ids)
            if ids is None:  # outside a community, only this drops them
                await contributing.contribute(session, owner, {})
        return web.json_response({"withdrawn": await self._in_words(done)})

    async def _in_words(self, done: dict[str, Any]) -> list[str]:
        return (
            list(report_lines(await report(self._client.session, done))) if done["datasets"] else []
        )
