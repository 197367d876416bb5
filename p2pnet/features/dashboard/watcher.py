"""Keeps a picture of the swarm up to date while somebody looks at it, in a browser or a terminal.

The picture has parts, each a JSON value with a name. Pages get every part once, and again when it
has changed; a slow page skips what it was too slow for. While nobody looks, nothing is asked.

Members and events come from the local node; steps and events of a network from its orchestrator.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from contextlib import aclosing
from typing import Any

from p2pnet.base.clock import wall_ms
from p2pnet.base.core import keep_latest
from p2pnet.base.hlc import Timestamp
from p2pnet.base.keys import short
from p2pnet.client.inspection.describe import member_json
from p2pnet.client.inspection.event_messages import ROUTINE
from p2pnet.client.inspection.explain import read_log
from p2pnet.client.inspection.timeline import CLOCK_READ, NodeEvent, parse_event
from p2pnet.client.inspection.trace import events, since_of
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.errors import P2PNetError, RemoteError
from p2pnet.features.dashboard import view_model as picture
from p2pnet.features.dashboard.view_model import Step
from p2pnet.features.verification.verdicts import quarantined
from p2pnet.graph.compiler import from_json
from p2pnet.graph.draft import OFF
from p2pnet.v1 import control_pb2, orchestrator_pb2, pnode_pb2

logger = logging.getLogger(__name__)

MEMBERS_EVERY_S = 1.0
STEPS_EVERY_S = 0.5
TRAFFIC_EVERY_S = 2.0
STATUS_EVERY_S = 10.0
NETWORKS_EVERY_S = 5.0
REST = 9  # times as long as it took to ask for members, or for networks
RETRY_S = 1.0
LINGER_S = 10.0  # after the last page is closed: it may only be loaded again
ASK_S = 3.0
NETWORKS_MAX = 32
EVENTS_SHOWN = 200
EVENTS_SINCE = "1h"
EVENTS_EVERY_S = 0.2
STEPS_KEPT = 10_000
ORCHESTRATORS_MAX = 64  # of a network, remembered
PAGES_MAX = 24  # of events at a time: more than a node keeps

_PROGRESS = {"decided": "step", "committed": "committed_step"}
_ABOUT_HOSTING = ("allocated", "closed", "dropped", "placed")


class Board:
    """The parts of the picture, each with the number of its last change."""

    def __init__(self) -> None:
        self._parts: dict[str, tuple[int, str]] = {}
        self._number = 0
        self._changed = asyncio.Event()
        self._is_closed = False

    def close(self) -> None:
        """Nobody paints any more: ends all `changes`."""
        self._is_closed = True
        self._changed.set()

    def put(self, name: str, value: object) -> None:
        """Replaces a part; None: there is no such part any more."""
        text = json.dumps(value, allow_nan=False)
        if self._parts.get(name, (0, "null"))[1] == text:
            return
        self._number += 1
        self._parts[name] = self._number, text
        self._changed.set()
        self._changed = asyncio.Event()

    async def changes(self) -> AsyncGenerator[str, None]:
        """Every part as a JSON object {"name", "value"}, and again whenever it changes."""
        seen = 0
        while not self._is_closed:
            changed, number = self._changed, self._number
            for name, (at, text) in sorted(self._parts.items(), key=lambda part: part[1][0]):
                if at > seen and (seen or text != "null"):
                    yield f'{{"name": {json.dumps(name)}, "value": {text}}}'
            seen = number
            await changed.wait()


class Watch:
    """Fills a board for those who look at it. Lives on an asyncio loop.

    Args:
        networks: whether networks are asked, too, or only the local node.
        every_s: how often the node is asked although nothing has happened.
    """

    def __init__(
        self, session: Session, *, networks: bool = True, every_s: float = MEMBERS_EVERY_S
    ) -> None:
        self._session = session
        if networks:  # in a light install, fail here rather than in a background task
            import p2pnet.client.training.jobs  # noqa: F401
        self._networks = networks
        self._every_s = every_s
        self._board = Board()
        self._looking = 0
        self._task: asyncio.Task[None] | None = None
        self._end: asyncio.TimerHandle | None = None

    async def look(self) -> AsyncGenerator[str, None]:
        """See `Board.changes`. The picture is kept up to date as long as anybody iterates."""
        self._looking += 1
        if self._end is not None:
            self._end.cancel()
            self._end = None
        if self._task is None or self._task.done():
            board = self._board = Board()
            painter = _Painter(self._session, board, self._every_s)
            self._task = asyncio.create_task(painter.run(networks=self._networks))
            self._task.add_done_callback(lambda task: board.close())
        try:
            async for change in self._board.changes():
                yield change
        finally:
            self._looking -= 1
            if not self._looking:
                self._end = asyncio.get_running_loop().call_later(LINGER_S, self.close)

    async def pictures(self) -> AsyncGenerator[Mapping[str, Any], None]:
        """All parts by name, whenever one has changed: one mapping, which goes on changing."""
        picture: dict[str, Any] = {}
        while True:
            async with aclosing(self.look()) as changes:
                async for change in changes:
                    part = json.loads(change)
                    picture[part["name"]] = part["value"]
                    yield picture
            await asyncio.sleep(RETRY_S)

    def close(self) -> None:
        """Ends the painting."""
        if self._task is not None:
            self._task.cancel()
            self._task = None


_Told = dict[tuple[Timestamp, str], dict[str, Any]]


class _Events:
    """The last events of this node and of the orchestrators, in causal order, in words."""

    def __init__(self, board: Board) -> None:
        self._board = board
        # Routine events are kept apart, so that they do not displace others.
        self._told: tuple[_Told, _Told] = {}, {}
        self._showing: asyncio.TimerHandle | None = None

    def take(self, event: NodeEvent, who: str) -> None:
        """Adds an event, which may come twice if this node is an orchestrator."""
        told = self._told[event.event in ROUTINE]
        told.setdefault((event.at, event.event), picture.event_of(event, who))
        if len(told) >= 2 * EVENTS_SHOWN:
            for at in sorted(told)[:-EVENTS_SHOWN]:
                del told[at]
        if self._showing is None:  # together with those that follow at once
            self._showing = asyncio.get_running_loop().call_later(EVENTS_EVERY_S, self.show)

    def show(self) -> None:
        """Puts them on the board."""
        if self._showing is not None:
            self._showing.cancel()
            self._showing = None
        shown = [at for told in self._told for at in sorted(told)[-EVENTS_SHOWN:]]
        both = self._told[0] | self._told[1]
        self._board.put("events", [both[at] for at in sorted(shown)])


class _Painter:
    def __init__(self, session: Session, board: Board, every_s: float) -> None:
        self._session = session
        self._board = board
        self._every_s = every_s
        self._me = ""
        self._members_changed = asyncio.Event()
        self._networks_changed = asyncio.Event()
        self._events = _Events(board)
        self._networks: dict[str, asyncio.Task[None]] = {}
        self._group = asyncio.TaskGroup()

    async def run(self, *, networks: bool) -> None:
        """Paints until cancelled."""
        parts = [self._keep_members, self._keep_events]
        async with self._group:
            for part in [*parts, self._keep_networks] if networks else parts:
                self._group.create_task(_forever(part))

    # This node's view

    async def _keep_members(self) -> None:
        now = asyncio.get_running_loop().time
        while True:
            self._members_changed.clear()
            began = now()
            try:
                self._board.put("members", await self._members())
                self._board.put("mine", await self._mine())
                self._board.put("trouble", "")
            except P2PNetError as error:
                self._board.put("trouble", str(error))
            # Whatever happens, in a large swarm the node has more to do than to answer.
            await asyncio.sleep(REST * self._every_s * (now() - began))
            await _wait(self._members_changed, self._every_s)

    async def _members(self) -> list[dict[str, Any]]:
        if not self._me:
            self._me = (await self._session.ask_node(control_pb2.InfoRequest())).peer_id
        reply = await self._session.ask_node(control_pb2.MembersRequest(), ASK_S)
        return picture.members_of(map(member_json, reply.members), self._me)

    async def _mine(self) -> dict[str, Any]:
        return picture.mine_of(await self._session.ask_node(control_pb2.FiguresRequest(), ASK_S))

    async def _keep_events(self) -> None:
        since = since_of(EVENTS_SINCE, wall_ms())
        async for event in events(self._session, follow=True, since=since):
            if event.event == "following":
                self._events.show()  # also where there are none
            if event.event in ("following", "decided"):
                continue
            self._events.take(event, "this node")
            if event.event not in ROUTINE:
                self._members_changed.set()
            if event.event in _ABOUT_HOSTING:
                self._networks_changed.set()

    # Networks

    async def _keep_networks(self) -> None:
        now = asyncio.get_running_loop().time
        while True:
            self._networks_changed.clear()
            began = now()
            rows = (await self._session.networks())[:NETWORKS_MAX]
            here = {row["network_id"] for row in rows}
            for network_id in [it for it in self._networks if it not in here]:
                self._networks.pop(network_id).cancel()
                for part in ("graph", "network", "steps", "traffic", "quarantine"):
                    self._board.put(f"{part}/{network_id}", None)
            for network_id in here:
                if network_id not in self._networks:
                    one = _Network(self._session, self._board, self._events, network_id)
                    self._networks[network_id] = self._group.create_task(_forever(one.run))
            self._board.put("networks", [row["network_id"] for row in rows])
            # In a large swarm it takes many questions.
            took_s = now() - began
            await asyncio.sleep(max(RETRY_S, REST * took_s))
            await _wait(self._networks_changed, NETWORKS_EVERY_S)


class _Network:
    """One network, as its orchestrator tells it."""

    def __init__(self, session: Session, board: Board, events: _Events, network_id: str) -> None:
        self._session = session
        self._board = board
        self._events = events
        self._id = network_id
        self._steps: list[Step] = []
        self._suspects = True  # whether somebody may be in quarantine
        self._heard: dict[str, str] = {}  # by orchestrator, the timestamp of its last event

    async def run(self) -> None:
        """Paints until it fails or is cancelled."""
        network = await self._session.find(self._id)
        status = await self._session.status(network)
        graph = from_json(status.graph)  # which never changes
        drawn = picture.graph_of(graph)
        self._board.put(f"graph/{self._id}", drawn)
        while True:
            shown = picture.network_of(status, graph)
            self._board.put(f"network/{self._id}", shown)
            if self._suspects and graph.check_mode != OFF:
                await self._judge(network)
            now = asyncio.get_running_loop().time
            until, look_at = now() + STATUS_EVERY_S, now()
            while now() < until:
                try:
                    happened = await self._hear(status.orchestrator, shown)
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

    async def _hear(self, orchestrator: str, shown: dict[str, Any]) -> set[str]:
        """Takes what is new of its orchestrator's events; returns the names of new ones."""
        is_new = orchestrator in self._heard  # else they are older than `shown`
        names: set[str] = set()
        for _ in range(PAGES_MAX):
            since = self._heard.get(orchestrator, "")
            request = pnode_pb2.NetworkEventsRequest(network_id=self._id, since=since)
            reply = await self._session.call(orchestrator, request, timeout_s=ASK_S)
            told = [parse_event(line, orchestrator) for line in reply.json]
            told = [event for event in told if event.event != CLOCK_READ]
            for event in told:
                self._take(event, orchestrator)
                step = event.fields.get("step")
                if is_new and event.event in _PROGRESS and isinstance(step, int):
                    shown[_PROGRESS[event.event]] = step
            names.update(event.event for event in told)
            since = str(told[-1].at) if told else since
            keep_latest(self._heard, orchestrator, since, ORCHESTRATORS_MAX)
            if not reply.more or not told:
                break
        if names or not is_new:
            self._events.show()
            self._board.put(f"steps/{self._id}", picture.curve(self._steps))
            self._board.put(f"network/{self._id}", shown)
        return names if is_new else set()

    async def _measure(self, orchestrator: str, drawn: list[dict[str, Any]]) -> None:
        """Asks how much goes over the edges."""
        request = orchestrator_pb2.StatusRequest(network_id=self._id, traffic_only=True)
        reply = await self._session.call(orchestrator, request, timeout_s=ASK_S)
        self._board.put(f"traffic/{self._id}", picture.traffic_of(reply.traffic, drawn))

    def _take(self, event: NodeEvent, orchestrator: str) -> None:
        if step := picture.step_of(event):
            while self._steps and self._steps[-1][0] >= step[0]:
                self._steps.pop()  # it has returned to its last commit
            self._steps.append(step)
            del self._steps[:-STEPS_KEPT]
        elif event.event not in ROUTINE:
            self._events.take(event, short(orchestrator))

    async def _judge(self, network: NetworkInfo) -> None:
        try:
            found = quarantined(await read_log(self._session, network))
        except P2PNetError as error:  # all else can be shown without
            logger.debug("the log of %s cannot be read: %s", network.name, error)
            return
        self._suspects = bool(found)  # until they are free again, or pardoned
        self._board.put(f"quarantine/{self._id}", found)


async def _wait(event: asyncio.Event, seconds: float) -> None:
    """Until it is set, but no longer than that."""
    try:
        async with asyncio.timeout(seconds):
            await event.wait()
    except TimeoutError:
        pass


async def _forever(keep: Callable[[], Awaitable[None]]) -> None:
    """Begins anew when the node or a peer does not answer."""
    while True:
        try:
            await keep()
        except P2PNetError as error:
            logger.debug("the dashboard waits: %s", error)
        await asyncio.sleep(RETRY_S)
