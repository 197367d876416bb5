"""The I/O shell of the membership core: runs it over a `Network`, on trio.

Everything happens on the trio thread, so the core is never re-entered: each event is handled and
its effects executed before the next.
"""

from __future__ import annotations

import logging
import math
import random
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

import trio

from p2pnet.base import clock
from p2pnet.base.core import Tick
from p2pnet.base.keys import KeyPair, short
from p2pnet.errors import MalformedError, RemoteError, UnreachableError, VersionError
from p2pnet.gossip import gossip_events as ev
from p2pnet.gossip.membership import Membership
from p2pnet.gossip.messages import NO_MESSAGE, Kinds, write_message
from p2pnet.gossip.statements import Capabilities, MemberRecord, Versions, raw_of
from p2pnet.gossip.timings import GossipConfig
from p2pnet.net.network import ConnectionChange, Network, duplicate_identity_warning
from p2pnet.v1 import common_pb2

if TYPE_CHECKING:
    from trio_typing import TaskStatus  # libp2p installs trio-stubs, which hides trio's own

PROTOCOL = "/p2pnet/gossip/1.0.0"
_WARNED_MAX = 1024

log = logging.getLogger(__name__)


class Gossip:
    """A node's membership service. Most methods require `run()` to be running; queries do not.

    `incarnation` is the wall-clock time in milliseconds at the start of this run. `now` returns
    monotonic seconds. A client learns about members but is not one.
    """

    def __init__(
        self,
        network: Network,
        keypair: KeyPair,
        *,
        grpc_targets: Sequence[str],
        certificate_der: bytes,
        capabilities: Capabilities,
        incarnation: int,
        rng: random.Random,
        now: Callable[[], float] = clock.now,
        client: bool = False,
        config: GossipConfig | None = None,
    ) -> None:
        self._network = network
        self._now = now
        self._description = ev.Description((), tuple(grpc_targets), certificate_der)
        self._core = Membership(
            keypair,
            incarnation=incarnation,
            now=now(),
            rng=rng,
            description=self._describe(capabilities),
            client=client,
            config=config,
        )
        self._nursery: trio.Nursery | None = None
        self._wake = trio.Event()
        self._departed = trio.Event()
        self._callbacks: list[Callable[[ev.MemberChanged], None]] = []
        self._recalled: dict[str, ev.Member] = {}
        self._forget_s = (config or GossipConfig()).forget_s
        self._warned: dict[str, None] = {}  # peers about which a warning was logged
        self.synced = trio.Event()  # set by the first successful sync

    async def run(self, *, task_status: TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serves, probes and gossips until cancelled. Calls `started()` once it is serving."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            try:
                self._network.watch(self._connection_changed)
                self._network.serve(PROTOCOL, self._serve)
                for peer_id in self._network.connected():
                    self._feed(ev.PeerConnected(peer_id, ""))
                task_status.started()
                while True:
                    await self._sleep_until(self._core.deadline())
            finally:
                self._nursery = None

    async def sync_with(self, peer_id: str) -> None:
        """Runs anti-entropy with a peer that the network can reach.

        Raises:
            UnreachableError: the peer does not reply.
            VersionError: there is no common protocol version; the message has both ranges.
            MalformedError: the reply is one that no honest peer sends.
        """
        effects = self._core.handle(ev.SyncWith(peer_id), self._now())
        ours = next(e for e in effects if isinstance(e, ev.Send))  # timers may add others after it
        self._perform([effect for effect in effects if effect is not ours])
        for effect in await self._exchange(ours):
            if isinstance(effect, ev.PeerRefused) and effect.peer_id == peer_id:
                raise VersionError(effect.detail)
            if isinstance(effect, ev.Misbehaved) and effect.peer_id == peer_id:
                raise MalformedError(effect.detail)
            if isinstance(effect, ev.Synced) and effect.peer_id == peer_id:
                return
        raise UnreachableError(f"peer {short(peer_id)} did not send its list of members")

    async def member_record_received(self, peer_id: str, member_record: common_pb2.Signed) -> None:
        """Applies a member record that a peer sent outside the gossip protocol."""
        news = write_message(Kinds.KIND_NEWS, Versions(), member_records=[raw_of(member_record)])
        await self._serve(peer_id, news)

    def recall(self, members: Iterable[ev.Member]) -> None:
        """Adds members remembered from before a restart.

        They are listed as failed until there is news of them. Until then they are neither monitored
        nor gossiped about.
        """
        for member in members:
            if self._core.member(member.peer_id) is None:
                self._recalled[member.peer_id] = replace(member, state=ev.State.FAILED)

    async def leave(self, timeout_s: float) -> None:
        """Announces that this node leaves; returns when the notified peers reply, or on timeout.

        Afterwards this node still replies, but sends no probes and cannot rejoin.
        """
        self._feed(ev.Leave())
        with trio.move_on_after(timeout_s):
            await self._departed.wait()

    def members(self) -> list[ev.Member]:
        """All known members, this node included (unless a client), sorted by peer id."""
        members = self._core.members()
        if self._recalled:
            members += filter(None, map(self._recall, tuple(self._recalled)))
            members.sort(key=lambda member: member.peer_id)
        return members

    def member(self, peer_id: str) -> ev.Member | None:
        return self._core.member(peer_id) or self._recall(peer_id)

    def member_record_of(self, peer_id: str) -> MemberRecord | None:
        """A member's newest record, which may be our own; None for an unknown peer."""
        member = self.member(peer_id)
        return member.member_record if member else None

    def round_trip_s(self, a: str, b: str) -> float | None:
        """The approximate round-trip time between two peers, in seconds.

        None if it is unknown; see `Membership.round_trip_s`.
        """
        return self._core.round_trip_s(a, b)

    def update_capabilities(self, capabilities: Capabilities) -> None:
        """Gossips new capabilities and our current addresses, if anything has changed."""
        self._feed(ev.Describe(self._describe(capabilities)))

    def update_grpc_targets(self, targets: Sequence[str]) -> None:
        """Sets our gRPC targets, which are gossiped with the next `update_capabilities`."""
        self._description = replace(self._description, grpc_targets=tuple(targets))

    def watch(self, callback: Callable[[ev.MemberChanged], None]) -> None:
        """Registers a non-blocking callback on trio for every change, including our own."""
        self._callbacks.append(callback)

    def _recall(self, peer_id: str) -> ev.Member | None:
        # Drop those that the core knows by now, or would have forgotten.
        member = self._recalled.get(peer_id)
        if member is not None and (
            self._core.member(peer_id) is not None or member.since + self._forget_s < self._now()
        ):
            del self._recalled[peer_id]
            return None
        return member

    def _describe(self, capabilities: Capabilities) -> ev.Description:
        return replace(self._description, addrs=self._network.addrs(), capabilities=capabilities)

    async def _sleep_until(self, due: float | None) -> None:
        self._wake = trio.Event()
        with trio.move_on_after(math.inf if due is None else max(0.0, due - self._now())):
            await self._wake.wait()
        if due is not None and self._now() >= due:
            self._feed(Tick())

    async def _serve(self, peer_id: str, message: bytes) -> bytes | None:
        effects = self._feed(ev.Request(peer_id, message))
        return next((e.message for e in effects if isinstance(e, ev.Reply)), None)

    def _connection_changed(self, change: ConnectionChange) -> None:
        if change.connected:
            self._feed(ev.PeerConnected(change.peer_id, change.addr))
        else:
            self._feed(ev.PeerDisconnected(change.peer_id))

    def _feed(self, event: ev.Event) -> Sequence[ev.Effect]:
        effects = self._core.handle(event, self._now())
        self._perform(effects)
        self._wake.set()  # the deadline may have moved
        return effects

    def _perform(self, effects: Sequence[ev.Effect]) -> None:
        for effect in effects:
            match effect:
                case ev.Send() if self._nursery is not None:
                    # The core limits how many run at once (`pending_max`).
                    self._nursery.start_soon(self._exchange, effect)
                case ev.MemberChanged():
                    self._announce(effect)
                case ev.Accused(peer_id, failed):
                    verdict = "has failed" if failed else "is unresponsive"
                    log.info("member %s %s, as far as we can see", short(peer_id), verdict)
                case ev.PeerRefused(peer_id, detail):
                    self._warn_once(peer_id, f"cannot talk to peer {short(peer_id)}: {detail}")
                case ev.Misbehaved(peer_id, detail) if detail == NO_MESSAGE:
                    log.info("peer %s does not serve gossip; it may be starting", short(peer_id))
                case ev.Misbehaved(peer_id, detail):
                    self._warn_once(peer_id, f"peer {short(peer_id)} misbehaves: {detail}")
                case ev.DuplicateIdentity(addrs):
                    warning = duplicate_identity_warning(", ".join(addrs))
                    self._warn_once(self._network.peer_id, warning)
                case ev.Synced():
                    self.synced.set()
                case ev.Departed():
                    self._departed.set()

    async def _exchange(self, send: ev.Send) -> Sequence[ev.Effect]:
        event: ev.Event = ev.Unanswered(send.rpc_id)
        try:
            reply = await self._network.request(
                send.peer_id,
                PROTOCOL,
                send.message,
                timeout_s=send.timeout_s,
                addrs=send.addrs,
            )
            event = ev.Answered(send.rpc_id, reply)
        except MalformedError as error:
            log.debug("an invalid answer from %s: %s", short(send.peer_id), error)
            event = ev.Answered(send.rpc_id, b"")  # the peer is alive nevertheless
        except RemoteError as error:
            log.debug("no answer from %s: %s", short(send.peer_id), error)
        finally:
            effects = self._feed(event)  # also on cancellation: the core counts pending requests
        return effects

    def _announce(self, change: ev.MemberChanged) -> None:
        if change.old is not change.new:
            log.info("member %s is %s", short(change.peer_id), change.new)
        for callback in self._callbacks:
            try:
                callback(change)
            except Exception:
                log.exception("a callback for membership changes failed")

    def _warn_once(self, peer_id: str, text: str) -> None:
        if peer_id not in self._warned and len(self._warned) < _WARNED_MAX:
            self._warned[peer_id] = None
            log.warning("%s", text)
