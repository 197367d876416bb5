"""The node role that serves a network's events to peers, and collects them for `p2pnet trace`."""

from __future__ import annotations

import asyncio
import json
from itertools import islice, pairwise

from p2pnet.base import clock
from p2pnet.base.redaction import redacted
from p2pnet.errors import MalformedError, P2PNetError, ResourceError
from p2pnet.hops.peers import Peers
from p2pnet.inspection.node_events import NodeEvent, parse_event
from p2pnet.inspection.timeline import CLOCK_READ, mentioned, read_clock
from p2pnet.net.rpc.methods import Caller, served
from p2pnet.node.context import NodeContext
from p2pnet.node.roles import Role, Roles, Services
from p2pnet.records.manifest import check_network_id
from p2pnet.storage.role import StorageRole
from p2pnet.v1 import control_pb2, pnode_pb2

PAGE_EVENTS_MAX = 500
PAGE_BYTES_MAX = 1 << 20
TRACE_PAGES_MAX = 20  # per member
ASKED_AT_ONCE = 16
MEMBER_TIMEOUT_S = 4.0  # per page
TRACE_TIMEOUT_S = 20.0  # for all members
TRACE_BYTES_MAX = 32 << 20

_ABOUT_MEMBERS = ("member_came", "member_failed", "member_left")


class _Budget:
    """The remaining size budget of a trace, in characters, shared by all members."""

    def __init__(self, left: int) -> None:
        self._left = left

    def reserve(self, size: int) -> None:
        if size > self._left:
            raise ResourceError("the trace is too large")
        self._left -= size


class TraceRole(Role):
    """Serves `PNode.Events` and `Control.Trace`. Runs on the gRPC thread."""

    def __init__(self, node: NodeContext, roles: Roles) -> None:
        self._swarm = roles.find(Peers)
        self._bus = node.events
        self._networks = roles.find(StorageRole).blobs.networks

    def services(self) -> Services:
        return {"PNode": served(self._events), "Control": served(self._trace)}

    async def _trace(
        self, request: control_pb2.TraceRequest, caller: Caller
    ) -> control_pb2.TraceReply:
        check_network_id(request.network_id)
        return await self.gather(request.network_id)

    async def gather(self, network_id: str) -> control_pb2.TraceReply:
        """Collects a network's events from all members."""
        me = self._swarm.keypair.peer_id
        members = {member.peer_id: member.alive for member in self._swarm.members()}
        collected = [parse_event(kept.line, me) for kept in self._bus.kept(network=network_id)]
        silent: dict[str, None] = {}
        gate = asyncio.Semaphore(ASKED_AT_ONCE)
        budget = _Budget(TRACE_BYTES_MAX)

        async def ask(peer_id: str) -> None:
            try:
                async with gate, asyncio.timeout_at(until):
                    await self._fetch(peer_id, network_id, collected, budget)
            except (P2PNetError, TimeoutError):
                silent[peer_id] = None

        until = asyncio.get_running_loop().time() + TRACE_TIMEOUT_S
        async with asyncio.TaskGroup() as group:
            for peer_id, alive in members.items():
                if alive and peer_id != me:
                    group.create_task(ask(peer_id))
        # A dead member counts as silent only if it appears in the events.
        concerned = mentioned(collected, list(members))
        silent |= dict.fromkeys(peer for peer in concerned if not members[peer])
        collected += self._membership_events(concerned, collected)
        return control_pb2.TraceReply(
            json=[json.dumps(event.to_json()) for event in collected],
            silent=sorted(silent),
        )

    async def _fetch(
        self, peer_id: str, network_id: str, collected: list[NodeEvent], budget: _Budget
    ) -> None:
        """Fetches a member's events page by page. Raises RemoteError if the member fails midway."""
        since = ""
        for _ in range(TRACE_PAGES_MAX):
            request = pnode_pb2.NetworkEventsRequest(
                network_id=network_id, since=since, limit=PAGE_EVENTS_MAX
            )
            asked_ms = clock.wall_ms()
            reply = await self._swarm.call(peer_id, request, timeout_s=MEMBER_TIMEOUT_S)
            budget.reserve(sum(map(len, reply.json)))
            answered_ms = clock.wall_ms()
            page = [parse_event(line, peer_id) for line in reply.json[: PAGE_EVENTS_MAX + 1]]
            if not page or page[-1].event != CLOCK_READ:
                raise MalformedError("a peer did not send the time of its clock")
            now = page.pop()
            if any(later.at <= earlier.at for earlier, later in pairwise(page)):
                raise MalformedError("a peer's events are not in order")
            if page and since and str(page[0].at) <= since:
                raise MalformedError("a peer sent the same events again")
            collected += [event for event in page if event.event != CLOCK_READ]
            if not reply.more or not page:
                if since or page:  # peers without events are left out
                    collected.append(
                        read_clock(peer_id, now.at, now.wall_ms, asked_ms, answered_ms)
                    )
                return
            since = str(page[-1].at)

    def _membership_events(self, peers: list[str], collected: list[NodeEvent]) -> list[NodeEvent]:
        """This node's membership events about these peers, since the network's first event."""
        if not collected:
            return []
        start = min(happening.at for happening in collected)
        me = self._swarm.keypair.peer_id
        seen = [parse_event(kept.line, me) for kept in self._bus.kept(since=str(start))]
        return [
            event
            for event in seen
            if event.event in _ABOUT_MEMBERS and event.fields.get("peer") in peers
        ]

    async def _events(
        self, request: pnode_pb2.NetworkEventsRequest, caller: Caller
    ) -> pnode_pb2.NetworkEventsReply:
        """Serves the peers that may read the network's log."""
        if not request.network_id:
            raise MalformedError("the request has no network_id")
        found = self._bus.kept(request.since, request.network_id)
        if found and not await self._networks.may_read(request.network_id, caller):
            found = []
        reply = pnode_pb2.NetworkEventsReply()
        size = 0
        for kept in islice(found, min(request.limit or PAGE_EVENTS_MAX, PAGE_EVENTS_MAX)):
            size += len(kept.line)
            if reply.json and size > PAGE_BYTES_MAX:
                break
            reply.json.append(_for_peers(kept.line))
        reply.more = len(reply.json) < len(found)
        reply.json.append(self._bus.marker(CLOCK_READ))
        return reply


def _for_peers(line: str) -> str:
    """An event without the local paths that its reason may quote."""
    if "/" not in line:
        return line
    fields = json.loads(line).items()
    return json.dumps(
        {k: redacted(value) if isinstance(value, str) else value for k, value in fields}
    )
