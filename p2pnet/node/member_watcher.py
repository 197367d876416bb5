"""Passes membership changes from the trio thread to the gRPC thread."""

from __future__ import annotations

import trio

from p2pnet.gossip.gossip_events import MemberChanged, State
from p2pnet.node.closed_swarm import ClosedSwarm
from p2pnet.node.context import NodeContext
from p2pnet.node.roles import Roles

UPDATE_EVERY_S = 0.1


class MemberWatcher:
    """Keeps the membership snapshot current, and notifies the roles of changes. Runs on trio."""

    def __init__(self, node: NodeContext, closed: ClosedSwarm, roles: Roles) -> None:
        self._node, self._closed, self._roles = node, closed, roles
        self._changed = trio.Event()
        self._resumes: dict[str, int] = {}  # for live members that have paused before
        node.gossip.watch(self._member_changed)

    async def run(self) -> None:
        """Updates the snapshot after each change, at most every UPDATE_EVERY_S, until cancelled."""
        while True:
            await self._changed.wait()
            self._changed = trio.Event()
            members = self._node.gossip.members()
            self._node.peers.update(members)
            for member in members:  # admits programs that authenticate with a member's key
                self._closed.remember(member.peer_id, member.member_record.capabilities.credentials)
            await trio.sleep(UPDATE_EVERY_S)

    def _member_changed(self, change: MemberChanged) -> None:
        node = self._node
        self._changed.set()
        if change.peer_id == node.keypair.peer_id:
            return
        node.policy_source.member_seen(change.peer_id, change.member_record.capabilities)
        was_live = change.old is not None and change.old.live
        if self._has_resumed(change) and was_live:  # orchestrators treat a paused host as leaving
            node.bridge.thread.start_soon(self._notify_roles, change.peer_id, True, "")
        if was_live != change.new.live:
            if was_live:  # without delay, so that nothing is placed on a dead member
                node.peers.update(node.gossip.members())
            event = "member_came" if change.new.live else f"member_{change.new}"
            name = change.member_record.capabilities.name
            node.events.emit(event, peer=change.peer_id, **({"peer_name": name} if name else {}))
            why = "has left" if change.new is State.LEFT else "has failed"
            node.bridge.thread.start_soon(self._notify_roles, change.peer_id, change.new.live, why)

    def _has_resumed(self, change: MemberChanged) -> bool:
        now = change.member_record.capabilities.resumes if change.new.live else 0
        before = self._resumes.pop(change.peer_id, 0)
        if now:
            self._resumes[change.peer_id] = now
        return now > before

    async def _notify_roles(self, peer_id: str, alive: bool, why: str) -> None:
        for role in self._roles:
            role.member_changed(peer_id, alive, why)
        if not alive:
            await self._node.dialer.forget(peer_id)
