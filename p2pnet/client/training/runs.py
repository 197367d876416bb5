"""A run of training that a program feeds: where it begins or goes on, and what others hear of it.

What hosts and other people have to know is a statement in the network's log, like that of a job.
What only this user needs, to go on after an interruption, is a file in the data dir.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import math
from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import numpy as np

from p2pnet.base.clock import wall_ms
from p2pnet.base.datadir import write_whole
from p2pnet.base.keys import KeyPair
from p2pnet.client.callbacks import Callback, run_callbacks, tell_step
from p2pnet.client.inference.routing import Passes
from p2pnet.client.inspection.explain import read_log
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.client.training import jobs
from p2pnet.client.training.epochs import EpochBatches
from p2pnet.client.training.evaluation import evaluate, score_json
from p2pnet.client.training.feeder_shell import Epoch, async_batches, in_flight
from p2pnet.errors import UsageError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.lr_schedule import COSINE
from p2pnet.hops.tensors import Array
from p2pnet.log.jobs import (
    BY_PROGRAM,
    DONE,
    STEPS_MAX,
    STOPPED,
    begun,
    schedule_of,
    sign_job,
)
from p2pnet.v1 import log_pb2, orchestrator_pb2

if TYPE_CHECKING:
    from p2pnet.client.open_network import OpenNetwork

T = TypeVar("T")

_NOTE_BYTES_MAX = 4096


@dataclass(slots=True)
class Course:
    """When a run or job is judged, and when that ends it. Pure.

    `losses`: those of its judgements so far, by step.
    """

    begin: log_pb2.JobBegin
    losses: dict[int, float] = field(default_factory=dict)

    def steps_to_go(self, done: int) -> int:
        """How many steps follow on so many before it is judged; 0: it is over."""
        every = int(self.begin.validate_every) or STEPS_MAX
        left = int(self.begin.steps) - done
        return 0 if self.why_over else max(0, min(every - done % every, left))

    @property
    def why_over(self) -> str:
        """Why it ends early; "": it does not."""
        known = [
            math.inf if math.isnan(self.losses[it]) else self.losses[it]
            for it in sorted(self.losses)
        ]
        most = int(self.begin.stop_after)
        if not known or not most or len(known) - known.index(min(known)) <= most:
            return ""
        return f"{most} scores on unseen data without a better one"


class Note:
    """Remembers the last run that this user began on a network, until it is done.

    `folder`: where such notes are; None: nothing is noted.
    """

    def __init__(self, folder: Path | None, network_id: str) -> None:
        self._path = folder and folder / network_id

    def read(self) -> Mapping[str, Any]:
        """`what`, by which the same command is known, and `after_step`; {}: there is none."""
        try:
            if self._path is None or self._path.stat().st_size > _NOTE_BYTES_MAX:
                return {}
            note = json.loads(self._path.read_bytes())
        except (OSError, ValueError):  # it can only begin anew
            return {}
        is_note = isinstance(note, dict) and isinstance(note.get("after_step"), int)
        return note if is_note else {}

    def write(self, what: str, after_step: int) -> None:
        """Replaces it; raises ResourceError."""
        if self._path is not None:
            self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            write_whole(self._path, json.dumps({"what": what, "after_step": after_step}).encode())

    def forget(self) -> None:
        """Deletes the note: there is no run to go on with."""
        if self._path is not None:
            self._path.unlink(missing_ok=True)


class Run:
    """One run. Its network is fed by `AsyncNetwork.train`.

    Args:
        terms: as `terms_of` makes them.
        fed: its batches.
        unseen: samples and targets by which it is judged.
    """

    def __init__(
        self,
        session: Session,
        info: NetworkInfo,
        owner: KeyPair,
        note: Note,
        terms: log_pb2.JobBegin,
        fed: EpochBatches,
        unseen: tuple[Any, Array] | None = None,
    ) -> None:
        self._session, self._info, self._owner, self._note = session, info, owner, note
        self._terms, self._fed, self._unseen = terms, fed, unseen
        if terms.schedule.kind == COSINE and not fed.steps:
            raise UsageError(
                "a cosine ends with the last step, but nobody knows how many there are: pass "
                "samples and targets, a list or a DataLoader, or use step:N:FACTOR"
            )
        self._steps = fed.steps * int(terms.epochs)
        terms.steps = self._steps or STEPS_MAX
        if unseen is not None and not terms.validate_every:
            terms.validate_every = fed.steps
        self._is_stated = False
        self._course = Course(terms)

    async def steps_to_resume(self, at: int) -> int | None:
        """How many steps of the same run are done, if it was interrupted; None: it was not.

        `at`: the network's last step.
        """
        note = self._note.read()
        done = at - int(note.get("after_step", at + 1))
        if note.get("what") != await self._run_digest() or not 0 <= done <= self._terms.steps:
            return None
        mine = {"", self._owner.peer_id, await self._node_id()}
        checked = await read_log(self._session, self._info)
        commits = [it.entry.commit for it in checked if it.entry.HasField("commit") and not it.void]
        if any(it.feeder not in mine for it in commits if it.step > at - done):
            return None  # somebody else has trained it since
        status = await self._session.status(self._info)
        terms = log_pb2.JobTerms.FromString(status.job.begin.payload)
        self._terms.after_step = at - done
        self._is_stated = terms.run == self._terms and status.job.end.state == BY_PROGRAM
        if self._is_stated:
            self._course.losses |= {int(it.step): it.loss for it in status.job.scores}
        return done if self._is_stated or not self._needs_statement(status) else None

    async def write_begin(self, at: int, *, is_noted: bool) -> None:
        """It begins after step `at`. `is_noted`: so that it can go on after an interruption."""
        self._terms.after_step = at
        if self._is_stated:
            await self._write_statement(run=self._terms)
        if is_noted:
            self._note.write(await self._run_digest(), at)
        else:
            self._note.forget()

    async def needs_statement(self) -> bool:
        """Whether it has to be in the log before it begins; then nobody may train meanwhile."""
        self._is_stated = self._needs_statement(await self._session.status(self._info))
        return self._is_stated

    async def feed(
        self, network: OpenNetwork, done: int, listeners: Sequence[Callback]
    ) -> list[dict[str, Any]]:
        """Feeds all but the first `done` steps; returns a row for each epoch."""
        await run_callbacks(it.on_begin(self._steps or None, done) for it in listeners)
        graph, history, left = await network.graph(), [], done
        score: dict[str, Any] = {}
        for number in range(1, int(self._terms.epochs) + 1):
            if self._fed.steps and left >= self._fed.steps:
                left -= self._fed.steps
                continue
            epoch, before, was_left = Epoch(number), done, left
            async with aclosing(async_batches(self._fed(number))) as coming:
                while left and await anext(coming, None) is not None:
                    left -= 1
                while room := self._course.steps_to_go(done):
                    first = done
                    steps = in_flight(network.give, graph.window, _at_most(coming, room))
                    async with aclosing(steps) as results:
                        async for samples, result in results:
                            done += 1
                            epoch.add(samples, result)
                            await tell_step(listeners, done, result.step, result.loss)
                    if done - first < room:
                        break  # the epoch is over
                    score = await self._evaluate(network, graph, listeners)
            if done == before and was_left:
                continue  # all of it was done
            if not self._terms.validate_every:  # nobody knew how long an epoch is
                score = await self._evaluate(network, graph, listeners)
            history.append(epoch.row(graph) | score)
            ends = await run_callbacks(it.on_epoch(history[-1]) for it in listeners)
            if ends or self._course.why_over:
                break
        await network.finish()
        if self._is_stated:
            state = DONE if done >= self._steps else STOPPED
            await self._write_statement(
                end=log_pb2.JobEnd(state=state, detail=self._course.why_over)
            )
        self._note.forget()
        return history

    async def _evaluate(
        self, network: OpenNetwork, graph: CompiledGraph, listeners: Sequence[Callback]
    ) -> dict[str, Any]:
        """Its score after what was trained, if there is data for that."""
        if self._unseen is None:
            return {}
        step = await network.finish()  # so that the score is of a commit
        passes = Passes(self._session, self._info, graph)
        score = await evaluate(passes, *self._unseen, step)
        await self._write_statement(score=score)
        self._course.losses[step] = score.loss
        shown = score_json(score, graph)
        await run_callbacks(it.on_validation(shown) for it in listeners)
        return {"val_loss": shown["loss"], "val_accuracy": shown["accuracy"]}

    async def _write_statement(self, **what: Any) -> None:
        """Writes a statement into the network's log."""
        signed = sign_job(self._owner, self._info.network_id, wall_ms(), **what)
        await jobs.write(self._session, self._info, signed)

    def _needs_statement(self, status: orchestrator_pb2.StatusReply) -> bool:
        """Hosts have to know of other learning rates, and people of scores.

        All else stays out of the log, as peers of the first versions can read no runs there.
        """
        terms, job = self._terms, status.job
        left = begun(log_pb2.JobTerms.FromString(job.begin.payload))
        is_left = job.end.state == BY_PROGRAM and schedule_of(left).changes
        changes = terms.HasField("lr") or schedule_of(terms).changes
        return is_left or changes or self._unseen is not None or bool(terms.keep_last)

    async def _node_id(self) -> str:
        return str((await self._session.info()).peer_id)

    async def _run_digest(self) -> str:
        """What makes it the same run."""
        terms = log_pb2.JobBegin()
        terms.CopyFrom(self._terms)
        terms.after_step = 0
        return await asyncio.to_thread(_digest, terms, self._fed.samples, self._unseen)


def _digest(terms: log_pb2.JobBegin, *data: tuple[Any, Array] | None) -> str:
    found = hashlib.sha256(terms.SerializeToString(deterministic=True))
    for x, y in filter(None, data):
        arrays = x if isinstance(x, Mapping) else {"x": x}
        for name, it in (*arrays.items(), ("y", y)):
            array = np.ascontiguousarray(it)
            found.update(f"{name}\0{array.dtype}\0{array.shape}\0".encode())
            found.update(array.tobytes())
    return found.hexdigest()


async def _at_most(coming: AsyncGenerator[T, None], most: int) -> AsyncGenerator[T, None]:
    """The next ones, and no more than that."""
    for _ in range(most):
        try:
            yield await anext(coming)
        except StopAsyncIteration:
            return
