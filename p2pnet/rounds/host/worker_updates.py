"""Fetches the pseudo-gradients of a round for a worker, and combines them."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager
from dataclasses import dataclass, field

from p2pnet.base.driver import TaskSet
from p2pnet.base.keys import short
from p2pnet.errors import P2PNetError
from p2pnet.rounds import rounds
from p2pnet.rounds.algorithm import assignments
from p2pnet.rounds.algorithm.outer_step import OuterStep, trained
from p2pnet.rounds.algorithm.update_weights import size_of
from p2pnet.rounds.host.round_trainer import FETCHED_AT_ONCE
from p2pnet.rounds.host.starting_point import StartingPoint
from p2pnet.storage.blob_service import BlobService
from p2pnet.v1 import common_pb2, pnode_pb2
from p2pnet.vnode.hosting.hosted_network import HostedNetwork

logger = logging.getLogger(__name__)


@dataclass(kw_only=True)
class HeldUpdates:
    """What this host has fetched and stored for one round.

    Attributes:
        updates: the reports whose pseudo-gradients are stored here, by peer.
        fetches: the tasks that fetch the others, limited by `fetch_slots`.
        stored: digests of the blobs stored for this round.
    """

    updates: dict[str, pnode_pb2.UpdateReport] = field(default_factory=dict)
    fetches: dict[str, asyncio.Task[None]] = field(default_factory=dict)
    fetch_slots: asyncio.Semaphore = field(
        default_factory=lambda: asyncio.Semaphore(FETCHED_AT_ONCE)
    )
    stored: list[bytes] = field(default_factory=list)

    def cancel(self) -> None:
        """Ends the unfinished work."""
        for fetch in self.fetches.values():
            fetch.cancel()


class WorkerUpdates:
    """Access to peers' pseudo-gradients, which stay on the disk. Runs on the gRPC thread.

    Args:
        is_verified: see `OuterStep`.
    """

    def __init__(self, blobs: BlobService, tasks: TaskSet, *, is_verified: bool = False) -> None:
        self._blobs, self._tasks, self._is_verified = blobs, tasks, is_verified

    async def fetch(
        self, held: HeldUpdates, point: StartingPoint, reports: Sequence[common_pb2.Signed]
    ) -> list[str]:
        """Fetches the missing pseudo-gradients. Returns the peers whose fetch failed."""
        wanted: dict[str, asyncio.Task[None]] = {}
        for signed in reports[: assignments.TRAINERS_MAX]:
            peer, report = rounds.open_update(signed, point.net.network_id, (point.digest,))
            if peer in held.updates:
                continue
            if peer not in held.fetches or held.fetches[peer].done():
                held.fetches[peer] = self._tasks.spawn(self._fetch_one(held, point, peer, report))
            wanted[peer] = held.fetches[peer]
        if wanted:
            await asyncio.wait(wanted.values())
        return [peer for peer in wanted if peer not in held.updates]

    async def _fetch_one(
        self,
        held: HeldUpdates,
        point: StartingPoint,
        peer: str,
        report: pnode_pb2.UpdateReport,
    ) -> None:
        async with held.fetch_slots:
            try:
                await self.read(held, point, peer, report)
            except P2PNetError as error:
                logger.info("peer %s does not send its update: %s", short(peer), error)
            else:
                held.updates[peer] = report

    async def read(
        self,
        held: HeldUpdates,
        point: StartingPoint,
        peer: str,
        report: pnode_pb2.UpdateReport,
    ) -> bytes:
        """Fetches a peer's pseudo-gradient from that peer, unless it is stored here."""
        ref = common_pb2.BlobRef(digest=report.update.digest, holders=[peer])
        data = await self._blobs.fetch(ref, point.net.network_id, "", point.net.guard)
        if report.update.digest not in held.stored:
            held.stored.append(report.update.digest)
        return data

    @asynccontextmanager
    async def outer_step(
        self, held: HeldUpdates, point: StartingPoint, peers: Sequence[str], step: int
    ) -> AsyncIterator[OuterStep]:
        """Opens and inspects these peers' pseudo-gradients, which have been fetched."""
        is_gradient = any(held.updates[peer].assignment.is_gradient for peer in peers)
        optimizer = point.outer_optimizer(step, is_gradient=is_gradient)
        outer = await asyncio.to_thread(
            OuterStep, optimizer, point.start.states, is_verified=self._is_verified
        )
        with ExitStack() as files:
            for peer in sorted(peers):
                report = held.updates[peer]
                ref = common_pb2.BlobRef(digest=report.update.digest, holders=[peer])
                file = await self._blobs.open(ref, point.net.network_id, point.net.guard)
                files.enter_context(file)
                await asyncio.to_thread(outer.inspect, peer, size_of(report), file)
            yield outer

    async def combine(
        self, held: HeldUpdates, point: StartingPoint, peers: Sequence[str], step: int
    ) -> tuple[dict[str, bytes], OuterStep]:
        """Applies the outer step to states that are in memory."""
        old, vnodes = point.start.states, trained(point.start.graph)
        async with self.outer_step(held, point, peers, step) as outer:
            new = await asyncio.to_thread(lambda: {v: outer.apply(v, old[v]) for v in vnodes})
        return new, outer

    async def store(
        self, held: HeldUpdates, net: HostedNetwork, states: Mapping[str, bytes]
    ) -> dict[str, common_pb2.BlobRef]:
        """Stores the result of `combine`."""
        refs: dict[str, common_pb2.BlobRef] = {}
        for vnode, state in states.items():
            refs[vnode] = await self._blobs.store(
                state, net.network_id, (), net.state_url, net.guard
            )
            held.stored.append(refs[vnode].digest)
        return refs
