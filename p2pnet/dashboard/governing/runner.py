"""Runs actions in the background, so that they outlast a page that is closed or reloaded."""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import Callable, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any

from p2pnet.api.async_client import AsyncClient
from p2pnet.base import waits
from p2pnet.base.clock import wall_ms
from p2pnet.base.driver import loop_time
from p2pnet.client.submission import NameTakenError
from p2pnet.dashboard.governing.actions import PROGRESS_LISTENER, Action, Result, has_comparison
from p2pnet.errors import P2PNetError, UsageError

logger = logging.getLogger(__name__)

RUNNING_ACTIONS_MAX = 4
KEPT_ACTIONS_MAX = 16
ACTION_WARNINGS_MAX = 8

Connect = Callable[[], AbstractAsyncContextManager[AsyncClient]]

_COLLECTOR: ContextVar[logging.Handler | None] = ContextVar("warning collector", default=None)


@dataclass(slots=True)
class Run:
    """An action that was started. It is running until it has a `result` or an `error`.

    Attributes:
        shown: what the page needs to draw it again after a reload.
        waiting: the last report of what it waits for.
        progress: what it does now, and the share of that which is done, if it can tell.
        warnings: those that its command would print.
    """

    action: Action
    shown: dict[str, Any]
    id: str = field(default_factory=lambda: secrets.token_hex(8))
    began: float = field(default_factory=loop_time)
    began_at_ms: int = field(default_factory=wall_ms)
    waiting: str = ""
    progress: tuple[str, float] | None = None
    warnings: list[str] = field(default_factory=list)
    result: Result | None = None
    error: str | None = None

    def report(self, text: str) -> None:
        """Takes a report of `base.waits`."""
        self.waiting = text

    def advance(self, text: str, share: float) -> None:
        """Takes a report of progress, on any thread."""
        self.progress, self.waiting = (text, share), ""

    def to_json(self) -> dict[str, Any]:
        """Describes it for `actions.js`."""
        state = "failed" if self.error is not None else "running" if self.result is None else "done"
        keys = "id", "waiting", "progress", "warnings", "result", "error"
        return {
            **self.shown,
            **{key: getattr(self, key) for key in keys},
            "state": state,
            "seconds": round(loop_time() - self.began),
        }


class ActionRunner:
    """Runs each action with a client of its own, as a command has. Its calls have the deadlines.

    Attributes:
        runs: by id, oldest first, until they are dismissed.
        finished: how many have ended.
    """

    def __init__(self, connect: Connect) -> None:
        self.runs: dict[str, Run] = {}
        self.finished = 0
        self._connect = connect
        self._tasks: dict[str, asyncio.Task[None]] = {}

    def start(self, action: Action, shown: dict[str, Any]) -> Run:
        """Starts an action, unless the same is running. Raises UsageError if it has to wait."""
        running = [self.runs[run_id] for run_id in self._tasks]
        if same := next((run for run in running if run.action == action), None):
            return same
        # Two decisions that follow the same version would look like a stolen key.
        if action.signs and any(run.action.signs for run in running):
            raise UsageError("your last decision is still being signed: try again when it is done")
        if len(running) >= RUNNING_ACTIONS_MAX:
            raise UsageError(f"{len(running)} actions are running: wait until one is done")
        if len(self.runs) >= KEPT_ACTIONS_MAX:
            del self.runs[next(run_id for run_id in self.runs if run_id not in self._tasks)]
        run = Run(action, shown)
        self.runs[run.id] = run
        task = self._tasks[run.id] = asyncio.create_task(self._perform(run))
        task.add_done_callback(lambda _: self._tasks.pop(run.id))
        return run

    async def dismiss(self, run_id: str) -> None:
        """Forgets an action. One that is running is interrupted, as Ctrl-C does to its command."""
        if task := self._tasks.get(run_id):
            task.cancel()
            await asyncio.wait([task])
        self.runs.pop(run_id, None)

    def delete_comparisons(self, withdrawn_at_ms: int) -> None:
        """Deletes those that began before a withdrawal, since they quote examples and replies."""
        for run in self.runs.values():
            if run.result and has_comparison(run.result) and run.began_at_ms <= withdrawn_at_ms:
                run.result, run.error = None, "data was withdrawn since this comparison: repeat it"

    async def close(self) -> None:
        """Interrupts all actions."""
        await asyncio.gather(*map(self.dismiss, list(self._tasks)))

    async def _perform(self, run: Run) -> None:
        PROGRESS_LISTENER.set(run.advance)
        try:
            with waits.reported_to(run.report), _collecting(run.warnings):
                async with self._connect() as client:
                    result = await run.action.run(client)
            run.result = result
        except asyncio.CancelledError:
            run.error = "it was interrupted"
            raise
        except NameTakenError:  # its advice is for a terminal
            run.error = "a model or a version has that name already: try again with another"
        except P2PNetError as error:
            run.error = str(error)
        except Exception:
            logger.exception("the dashboard's action %s failed", type(run.action).__name__)
            run.error = "p2pnet has a bug: please report it with the node's log"
        finally:
            self.finished += 1


class _WarningCollector(logging.Handler):
    def __init__(self, warnings: list[str]) -> None:
        super().__init__(logging.WARNING)
        self._warnings = warnings

    def emit(self, record: logging.LogRecord) -> None:
        if _COLLECTOR.get() is not self:
            return
        text = record.getMessage()
        if text not in self._warnings and not text.startswith("waiting for "):  # see `Run.waiting`
            self._warnings.append(text)
            del self._warnings[:-ACTION_WARNINGS_MAX]


@contextmanager
def _collecting(warnings: list[str]) -> Iterator[None]:
    """Collects what this task and its children log, but not the node in the same process."""
    package, handler = logging.getLogger("p2pnet"), _WarningCollector(warnings)
    _COLLECTOR.set(handler)
    package.addHandler(handler)
    try:
        yield
    finally:
        package.removeHandler(handler)
