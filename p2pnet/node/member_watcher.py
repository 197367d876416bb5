"""Passes what the membership learns on to those who call peers, on the gRPC thread."""

from __future__ import annotations

from typing import TYPE_CHECKING

import trio

from p2pnet.gossip.gossip_events import MemberChanged, State

if TYPE_CHECKING:
    from p2pnet.node.pnode import PNode

UPDATE_EVERY_S = 0.1


class MemberWatcher:
    """Keeps `peers` up to date, and tells the orchestrator who has failed. Runs on trio."""

    def __init__(self, node: PNode) -> None:
        self._node = node
        self._changed = trio.Event()
        self._resumes: dict[str, int] = {}  # of living members that have paused
        node.gossip.watch(self._member_changed)

    async def run(self) -> None:
        """Updates `peers` immediately, but at most every UPDATE_EVERY_S, until cancelled."""
        while True:
            await self._changed.wait()
            self._changed = trio.Event()
            members = self._node.gossip.members()
            self._node.peers.update(members)
            for member in members:  # so that programs can call us that prove a member's key
                self._node.closed.remember(
                    member.peer_id, member.member_record.capabilities.credentials
                )
            await trio.sleep(UPDATE_EVERY_S)

    def _member_changed(self, change: MemberChanged) -> None:
        self._changed.set()
        if change.peer_id == self._node.peers.keypair.peer_id:
            return
        was = change.old is not None and change.old.live
        if self._has_resumed(change) and was:  # orchestrators take it for one that leaves
            self._node.bridge.thread.start_soon(self._pass_on, change.peer_id, True, "")
        if was != change.new.live:
            if was:  # immediately, so that nothing is placed on a dead member
                self._node.peers.update(self._node.gossip.members())
            event = "member_came" if change.new.live else f"member_{change.new}"
            self._node.events.emit(event, peer=change.peer_id)
            why = "has left" if change.new is State.LEFT else "has failed"
            self._node.bridge.thread.start_soon(self._pass_on, change.peer_id, change.new.live, why)

    def _has_resumed(self, change: MemberChanged) -> bool:
        now = change.member_record.capabilities.resumes if change.new.live else 0
        before = self._resumes.pop(change.peer_id, 0)
        if now:
            self._resumes[change.peer_id] = now
        return now > before

    async def _pass_on(self, peer_id: str, alive: bool, why: str) -> None:
        self._node.roles.orchestrator.member_changed(peer_id, alive, why)
        if not alive:
            await self._node.dialer.forget(peer_id)
