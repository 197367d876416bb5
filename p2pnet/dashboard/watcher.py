"""Keeps the view model up to date while a browser or terminal is watching.

The view model consists of named parts, each a JSON value. A viewer gets every part once, and again
whenever it changes; a slow viewer skips intermediate values. Nothing is polled without a viewer.

Members and events come from the local node, and a network's steps and events from its orchestrator.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextlib import aclosing, asynccontextmanager, closing, suppress
from functools import partial
from pathlib import Path
from typing import Any

from p2pnet.base.clock import wall_ms
from p2pnet.base.core import keep_latest
from p2pnet.base.datadir import DataDir
from p2pnet.base.hlc import Timestamp
from p2pnet.base.keys import short
from p2pnet.base.tasks import wait_until_set
from p2pnet.client.log_reading import read_log
from p2pnet.client.networks import is_pinned
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.dashboard import local_view, view_model
from p2pnet.dashboard.local_view import EVENTS_SINCE, REST, VIEW_RETRY_S, repeat
from p2pnet.dashboard.view_model import Step
from p2pnet.errors import P2PNetError, RemoteError
from p2pnet.graph.compiler import from_json
from p2pnet.graph.settings import OFF
from p2pnet.inspection.describe import member_json
from p2pnet.inspection.event_messages import ROUTINE, with_names
from p2pnet.inspection.node_events import NodeEvent, parse_event, since_of
from p2pnet.inspection.timeline import CLOCK_READ
from p2pnet.inspection.trace import events
from p2pnet.inspection.verdicts import quarantined
from p2pnet.net import identity
from p2pnet.v1 import control_pb2, orchestrator_pb2, pnode_pb2

logger = logging.getLogger(__name__)

MEMBERS_EVERY_S = 1.0
STEPS_EVERY_S = 0.5
TRAFFIC_EVERY_S = 2.0
STATUS_EVERY_S = 10.0
NETWORKS_EVERY_S = 5.0
LINGER_S = 10.0  # after the last viewer leaves, since the page may just be reloading
ASK_NODE_S = 3.0
WATCHED_MAX = 32
EVENTS_SHOWN = 200
EVENTS_EVERY_S = 0.2
STEPS_KEPT = 10_000
ORCHESTRATORS_MAX = 64  # remembered per network
EVENT_PAGES_MAX = 24  # pages of events per poll; more than a node buffers

_PROGRESS = {"decided": "step", "committed": "committed_step"}
_ABOUT_HOSTING = ("allocated", "closed", "dropped", "placed")


@asynccontextmanager
async def node_session(data_dir: Path) -> AsyncIterator[Session]:
    """Opens a session with the node in `data_dir`; raises UsageError if none runs there."""
    data = DataDir(data_dir)
    # A closed swarm answers only its members.
    session = Session(data.socket(), [identity.load(data.path / "identity")])
    try:
        yield session
    finally:
        await session.close()


class Board:
    """The parts of the view model, each with the sequence number of its last change."""

    def __init__(self) -> None:
        self._parts: dict[str, tuple[int, str]] = {}
        self._number = 0
        self._changed = asyncio.Event()
        self._is_closed = False

    def close(self) -> None:
        """Ends all `changes` iterators."""
        self._is_closed = True
        self._changed.set()

    def get(self, name: str) -> Any:
        """Returns a part, or None if it is absent."""
        return json.loads(self._parts.get(name, (0, "null"))[1])

    def put(self, name: str, value: object) -> None:
        """Replaces a part; None deletes it."""
        text = json.dumps(value, allow_nan=False)
        if self._parts.get(name, (0, "null"))[1] == text:
            return
        self._number += 1
        self._parts[name] = self._number, text
        self._changed.set()
        self._changed = asyncio.Event()

    async def changes(self) -> AsyncGenerator[str, None]:
        """Yields every part as a JSON object {"name", "value"}, and again whenever it changes."""
        seen = 0
        while not self._is_closed:
            changed, number = self._changed, self._number
            for name, (at, text) in sorted(self._parts.items(), key=lambda part: part[1][0]):
                if at > seen and (seen or text != "null"):
                    yield f'{{"name": {json.dumps(name)}, "value": {text}}}'
            seen = number
            await changed.wait()


class Watcher:
    """Polls the swarm into a `Board` for as long as it has viewers. Runs on an asyncio loop.

    Each of `pollers` adds further parts to the board, until it is cancelled.
    """

    def __init__(self, session: Session, *pollers: Callable[[Board], Awaitable[None]]) -> None:
        # In a light install, fail here rather than in a background task.
        import p2pnet.training.jobs  # noqa: F401

        self._session = session
        self._pollers = pollers
        self._board = Board()
        self._viewers = 0
        self._task: asyncio.Task[None] | None = None
        self._end: asyncio.TimerHandle | None = None

    async def changes(self) -> AsyncGenerator[str, None]:
        """Yields as `Board.changes`. Polling continues as long as any caller iterates."""
        self._viewers += 1
        if self._end is not None:
            self._end.cancel()
            self._end = None
        if self._task is None or self._task.done():
            board = self._board = Board()
            self._task = asyncio.create_task(_Poller(self._session, board).run(self._pollers))
            self._task.add_done_callback(lambda task: board.close())
        try:
            async for change in self._board.changes():
                yield change
        finally:
            self._viewers -= 1
            if not self._viewers:
                self._end = asyncio.get_running_loop().call_later(LINGER_S, self.close)

    async def views(self) -> AsyncGenerator[Mapping[str, Any], None]:
        """Yields all parts by name after each change. The same mapping is updated in place."""
        view: dict[str, Any] = {}
        while True:
            async with aclosing(self.changes()) as changes:
                async for change in changes:
                    part = json.loads(change)
                    view[part["name"]] = part["value"]
                    yield view
            await asyncio.sleep(VIEW_RETRY_S)

    async def read_once(
        self, is_complete: Callable[[Mapping[str, Any]], bool], timeout_s: float
    ) -> Mapping[str, Any]:
        """Returns the parts once they are complete, or else those that have arrived in time."""
        view: Mapping[str, Any] = {}
        with closing(self), suppress(TimeoutError):
            async with asyncio.timeout(timeout_s), aclosing(self.views()) as views:
                async for view in views:
                    if is_complete(view):
                        break
        return view

    def close(self) -> None:
        """Stops polling."""
        if self._task is not None:
            self._task.cancel()
            self._task = None


_EventRows = dict[tuple[Timestamp, str], dict[str, Any]]


class _Events:
    """The latest events of this node and of the orchestrators, as sentences in causal order."""

    def __init__(self, board: Board) -> None:
        self._board = board
        self._names: Mapping[str, str] = {}  # of machines, by short peer id
        # Routine events have their own buffer, so that they do not evict the others.
        self._rows: tuple[_EventRows, _EventRows] = {}, {}
        self._showing: asyncio.TimerHandle | None = None

    def take(self, event: NodeEvent, who: str) -> None:
        """Adds an event. It may arrive twice if this node is an orchestrator."""
        received = self._rows[event.event in ROUTINE]
        received.setdefault((event.at, event.event), local_view.event_of(event, who))
        if len(received) >= 2 * EVENTS_SHOWN:
            for at in sorted(received)[:-EVENTS_SHOWN]:
                del received[at]
        if self._showing is None:  # debounce a burst of events
            self._showing = asyncio.get_running_loop().call_later(EVENTS_EVERY_S, self.show)

    def rename(self, names: Mapping[str, str]) -> None:
        """Updates the machines' names."""
        changed, self._names = names != self._names, names
        if changed and any(self._rows):
            self.show()

    def show(self) -> None:
        """Puts the events on the board."""
        if self._showing is not None:
            self._showing.cancel()
            self._showing = None
        shown = [at for received in self._rows for at in sorted(received)[-EVENTS_SHOWN:]]
        both = self._rows[0] | self._rows[1]
        rows = (both[at] for at in sorted(shown))
        self._board.put(
            "events", [row | {"text": with_names(row["text"], self._names)} for row in rows]
        )


class _Poller:
    def __init__(self, session: Session, board: Board) -> None:
        self._session = session
        self._board = board
        self._members_changed = asyncio.Event()
        self._networks_changed = asyncio.Event()
        self._events = _Events(board)
        self._networks: dict[str, asyncio.Task[None]] = {}
        self._group = asyncio.TaskGroup()

    async def run(self, pollers: Iterable[Callable[[Board], Awaitable[None]]]) -> None:
        """Polls until cancelled."""
        async with self._group:
            for poll in pollers:
                self._group.create_task(repeat(partial(poll, self._board)))
            for part in (self._poll_members, self._follow_events, self._poll_networks):
                self._group.create_task(repeat(part))

    # This node's view

    async def _poll_members(self) -> None:
        now, me = asyncio.get_running_loop().time, ""
        while True:
            self._members_changed.clear()
            began = now()
            try:
                me = me or (await self._session.ask_node(control_pb2.InfoRequest())).peer_id
                reply = await self._session.ask_node(control_pb2.MembersRequest(), ASK_NODE_S)
                members = local_view.members_of(map(member_json, reply.members), me)
                self._events.rename(local_view.names_of(members))
                self._board.put("members", members)
                figures = await self._session.ask_node(control_pb2.FiguresRequest(), ASK_NODE_S)
                self._board.put("mine", local_view.local_usage_of(figures))
                self._board.put("trouble", "")
            except P2PNetError as error:
                self._board.put("trouble", str(error))
            else:  # after a timeout, resting would keep the warning up for half a minute
                await asyncio.sleep(REST * (now() - began))
            await wait_until_set(self._members_changed, MEMBERS_EVERY_S)

    async def _follow_events(self) -> None:
        since = since_of(EVENTS_SINCE, wall_ms())
        async for event in events(self._session, follow=True, since=since):
            if event.event == "following":
                self._events.show()  # even if there are none
            if event.event in ("following", "decided"):
                continue
            self._events.take(event, "this node")
            if event.event not in ROUTINE:
                self._members_changed.set()
            if event.event in _ABOUT_HOSTING:
                self._networks_changed.set()

    # Networks

    async def _poll_networks(self) -> None:
        now = asyncio.get_running_loop().time
        while True:
            self._networks_changed.clear()
            began = now()
            rows = await self._session.networks()
            if len(rows) > WATCHED_MAX:
                jobs = view_model.jobs_shown(self._board.get("community/state"))
                first = {job["network_id"] for job in jobs}
                rows = sorted(rows, key=lambda row: row["network_id"] not in first)[:WATCHED_MAX]
            here = {row["network_id"] for row in rows}
            for network_id in [known for known in self._networks if known not in here]:
                self._networks.pop(network_id).cancel()
                for part in ("graph", "network", "steps", "traffic", "quarantine"):
                    self._board.put(f"{part}/{network_id}", None)
            for network_id in here:
                if network_id not in self._networks:
                    one = _Network(self._session, self._board, self._events, network_id)
                    self._networks[network_id] = self._group.create_task(repeat(one.run))
            self._board.put("networks", [row["network_id"] for row in rows])
            # In a large swarm, listing networks takes many calls.
            await asyncio.sleep(max(VIEW_RETRY_S, REST * (now() - began)))
            await wait_until_set(self._networks_changed, NETWORKS_EVERY_S)


class _Network:
    """Polls one network's orchestrator."""

    def __init__(self, session: Session, board: Board, events: _Events, network_id: str) -> None:
        self._session = session
        self._board = board
        self._events = events
        self._id = network_id
        self._steps: list[Step] = []
        self._logged: list[Step] = []  # the job's loss curve, from the log
        self._suspects = True  # whether any host may be in quarantine
        self._cursors: dict[str, str] = {}  # by orchestrator, the timestamp of its last event

    async def run(self) -> None:
        """Polls until it fails or is cancelled."""
        network = await self._session.find(self._id)
        status = await self._session.status(network)
        graph = from_json(status.graph)  # the graph never changes
        drawn = view_model.graph_of(graph)
        self._board.put(f"graph/{self._id}", drawn)
        while True:
            shown = view_model.network_of(status, graph) | {"is_release": is_pinned(network)}
            self._logged = view_model.logged_steps(status)
            self._board.put(f"network/{self._id}", shown)
            if self._suspects and graph.check_mode != OFF:
                await self._fetch_quarantine(network)
            now = asyncio.get_running_loop().time
            until, look_at = now() + STATUS_EVERY_S, now()
            while now() < until:
                try:
                    happened = await self._fetch_events(status.orchestrator, shown)
                    if now() >= look_at:
                        await self._measure(status.orchestrator, drawn)
                        look_at = now() + TRAFFIC_EVERY_S
                except RemoteError as error:
                    problem = {"state": "no orchestrator", "detail": str(error)}
                    self._board.put(f"network/{self._id}", shown | problem)
                    break
                self._suspects |= "condemned" in happened
                if happened - ROUTINE:
                    break
                await asyncio.sleep(STEPS_EVERY_S)
            status = await self._session.status(network)

    async def _fetch_events(self, orchestrator: str, shown: dict[str, Any]) -> set[str]:
        """Fetches the orchestrator's new events, and returns their names."""
        is_new = orchestrator in self._cursors  # the first events are older than `shown`
        names: set[str] = set()
        for _ in range(EVENT_PAGES_MAX):
            since = self._cursors.get(orchestrator, "")
            request = pnode_pb2.NetworkEventsRequest(network_id=self._id, since=since)
            reply = await self._session.call(orchestrator, request, timeout_s=ASK_NODE_S)
            received = [parse_event(line, orchestrator) for line in reply.json]
            received = [event for event in received if event.event != CLOCK_READ]
            for event in received:
                self._take(event, orchestrator)
                step = event.fields.get("step")
                if is_new and event.event in _PROGRESS and isinstance(step, int):
                    shown[_PROGRESS[event.event]] = step
            names.update(event.event for event in received)
            since = str(received[-1].at) if received else since
            keep_latest(self._cursors, orchestrator, since, ORCHESTRATORS_MAX)
            if not reply.more or not received:
                break
        if names or not is_new:
            self._events.show()
            self._board.put(f"steps/{self._id}", view_model.whole_curve(self._steps, self._logged))
            self._board.put(f"network/{self._id}", shown)
        return names if is_new else set()

    async def _measure(self, orchestrator: str, drawn: list[dict[str, Any]]) -> None:
        """Fetches the traffic on the graph's edges."""
        request = orchestrator_pb2.StatusRequest(network_id=self._id, traffic_only=True)
        reply = await self._session.call(orchestrator, request, timeout_s=ASK_NODE_S)
        self._board.put(f"traffic/{self._id}", view_model.traffic_of(reply.traffic, drawn))

    def _take(self, event: NodeEvent, orchestrator: str) -> None:
        if step := view_model.step_of(event):
            while self._steps and self._steps[-1][0] >= step[0]:
                self._steps.pop()  # the network was rolled back to its last commit
            self._steps.append(step)
            del self._steps[:-STEPS_KEPT]
        elif event.event not in ROUTINE:
            self._events.take(event, short(orchestrator))

    async def _fetch_quarantine(self, network: NetworkInfo) -> None:
        try:
            found = quarantined(await read_log(self._session, network))
        except P2PNetError as error:  # everything else can be shown without the log
            logger.debug("the log of %s cannot be read: %s", network.name, error)
            return
        self._suspects = bool(found)  # until their quarantine expires or is lifted
        self._board.put(f"quarantine/{self._id}", found)
