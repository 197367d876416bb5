"""Sends the rows of concurrent callers to a language model's hosts, many in each request.

This is bulk work: a pack takes no longer than a chunk of a prompt, and chats go before the next
one. If a session is lost, its rows start again from their current query.
"""

from __future__ import annotations

import asyncio
import os
from collections import deque
from typing import Any, TypeVar, cast

from p2pnet.base.driver import loop_time
from p2pnet.base.tasks import cancel_all, fail
from p2pnet.client.connection import RetryBudget
from p2pnet.client.inference.packs import Packer, Queries, Row
from p2pnet.client.inference.routing import (
    LONG_AT_ONCE,
    REQUEST_ID_BYTES,
    EvictedError,
    InferenceRouter,
    TokenChunk,
    TransientError,
)
from p2pnet.errors import MalformedError, TooLongError

T = TypeVar("T")

LIMIT_S = 120.0  # for an answer from the network's hosts
ASKED_ROWS = 128  # at once by a caller, to keep all packs full
PACK_SESSIONS_MAX = 8
FEWER_ROWS_S = 60.0  # the least time with fewer rows, after a host has lacked memory


class PackSender:
    """Runs rows' queries.

    Args:
        step: the least step of the weights.
        together: rows share packs and KV caches. Where torch computes, the last bits of a row's
            scores then depend on other rows.
    """

    def __init__(self, router: InferenceRouter, step: int, *, together: bool = True) -> None:
        self._router, self._step, self._together = router, step, together
        self._waiting = deque[Row]()
        self._results: dict[Row, asyncio.Future[Any]] = {}
        self._running: dict[asyncio.Task[None], Packer] = {}
        self._idle: list[tuple[bytes, Packer]] = []
        self._sessions = os.urandom(1)[0]  # a counter; each session uses other replicas
        self._rows_max = self._usual_rows_max = ASKED_ROWS if together else 1
        self._fewer_until = 0.0

    async def run(self, queries: Queries[T]) -> T:
        """Returns their result. No text may be longer than the model's context.

        Raises:
            TooLongError: a host lacks the memory even for this row alone.
            RemoteError: the hosts refuse a pack with this row, or do not answer.
        """
        if (row := Row(queries)).query is None:
            return cast(T, row.result)
        result: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._results[row] = result
        self._waiting.append(row)
        if not self._running:
            self._start_session()
        try:
            return await result
        finally:
            row.query = None
            del self._results[row]
            if not self._results:
                running, self._running = self._running, {}
                await cancel_all(running)

    def _start_session(self) -> None:
        packer = Packer(self._router.graph, shares_prefixes=self._together)
        session, packer = self._idle.pop() if self._idle else (self._new_id(), packer)
        self._running[asyncio.create_task(self._send_all(session, packer))] = packer

    def _new_id(self) -> bytes:
        self._sessions = (self._sessions + 1) % 256
        return os.urandom(REQUEST_ID_BYTES - 1) + bytes([self._sessions])

    async def _send_all(self, session: bytes, packer: Packer) -> None:
        """Sends a session's packs until no row is left for it."""
        router, name = self._router, next(iter(self._router.graph.inputs))
        patience: RetryBudget | None = None  # from the first failure on, however long a text is
        try:
            while pack := packer.pack(self._waiting, self._rows_max - self._elsewhere(packer)):
                tokens, segments, targets = pack
                # While a host computes one pack, the next is on its way.
                sessions_max = min(LONG_AT_ONCE * router.routes, PACK_SESSIONS_MAX)
                has_room = len(segments) < self._rows_max and len(self._running) < sessions_max
                if self._waiting and has_room:
                    self._start_session()
                chunk = TokenChunk(
                    session, 0, segments=(*segments,), targets=(*targets.tolist(),), background=True
                )
                try:
                    scores = await router.try_once(
                        {name: tokens[:, None]}, chunk, after_step=self._step
                    )
                    if answered := packer.scored(scores):
                        patience = None
                    self._finish(answered)
                except (TransientError, MalformedError, TooLongError) as error:
                    session = self._new_id()  # which may choose other replicas
                    if not self._make_room(packer, error):
                        hosts = f"the hosts of {router.graph.name}"
                        patience = patience or RetryBudget(hosts, LIMIT_S)
                        why = error if isinstance(error, TransientError) else None
                        await router.wait_to_retry(patience, why or TransientError(str(error)))
            self._idle.append((session, packer))
        except Exception as error:
            for row in (*packer.lost(), *self._waiting):
                self._fail(row, error)
        finally:
            self._running = {task: its for task, its in self._running.items() if its is not packer}

    def _elsewhere(self, packer: Packer) -> int:
        """The number of rows that other sessions have in progress."""
        return sum(len(other.rows) for other in self._running.values() if other is not packer)

    def _finish(self, answered: list[Row]) -> None:
        for row in answered:
            if row.query is None and row in self._results and not self._results[row].done():
                self._results[row].set_result(row.result)
                if loop_time() >= self._fewer_until:
                    self._rows_max = self._usual_rows_max

    def _make_room(self, packer: Packer, error: Exception) -> bool:
        """Takes back a failed pack's rows; returns whether the next pack can follow at once."""
        in_progress = len(rows := packer.lost()) + self._elsewhere(packer)
        self._waiting.extendleft(reversed(rows))
        if isinstance(error, EvictedError | TooLongError) and in_progress > 1:
            self._rows_max = min(self._rows_max, in_progress // 2)
            self._fewer_until = loop_time() + FEWER_ROWS_S
            return True
        if isinstance(error, TooLongError):
            self._rows_max = self._usual_rows_max  # this row was the cause
            for row in rows:
                self._fail(row, error)
        return isinstance(error, TooLongError)

    def _fail(self, row: Row, error: Exception) -> None:
        row.query = None
        if row in self._results:
            fail(self._results[row], error)
