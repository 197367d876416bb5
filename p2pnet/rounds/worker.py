"""A host's side of DiLoCo: admits networks, and passes each one's requests to its worker.

This host reads a network's log itself. Its results depend only on that log, the dataset that it
names, and this host's id; a caller only chooses the starting commit and the assignment.
Between rounds it keeps no state that other peers lack.
"""

from __future__ import annotations

import logging
import math
from copy import copy
from dataclasses import dataclass
from functools import partial

from p2pnet.base.clock import wall_ms
from p2pnet.base.driver import Alarm, TaskSet, loop_time
from p2pnet.base.text import printable
from p2pnet.errors import RefusedError
from p2pnet.hops.peers import Peers
from p2pnet.hops.refusals import BAD_REQUEST, DRAINING, NO_MEMORY
from p2pnet.log.cache import LogCache
from p2pnet.log.history import History
from p2pnet.log.trusted_nodes import trusted_nodes
from p2pnet.log.verdicts import QUARANTINE_MS
from p2pnet.records.manifest import network_id_of, open_manifest
from p2pnet.rounds.algorithm import assignments
from p2pnet.rounds.algorithm.inner_loop import InnerLoop
from p2pnet.rounds.community.member.worker import CommunityWorker
from p2pnet.rounds.host.round_trainer import RoundTrainer
from p2pnet.rounds.swarm.worker import OpenSwarmWorker
from p2pnet.rounds.timings import EVICTABLE_S, NOTICE_S, POLL_LEASE_S, POLL_WAIT_S
from p2pnet.storage.blob_service import BlobService
from p2pnet.v1 import common_pb2, pnode_pb2
from p2pnet.vnode.executor import ComputePool
from p2pnet.vnode.hosting.admission import Limits, Offer, validate_history
from p2pnet.vnode.hosting.breakpoints import Breakpoints
from p2pnet.vnode.hosting.extensions import RoundWorker
from p2pnet.vnode.hosting.reservations import Reservations, Use
from p2pnet.vnode.hosting.spare_memory import SpareMemory

logger = logging.getLogger(__name__)

TRAINED_MAX = 4
NOTICE_CHARS_MAX = 400


@dataclass(slots=True)
class _Lease:
    """A network that this host trains. It is dropped at `until`, which each poll postpones."""

    trainer: RoundTrainer
    worker: CommunityWorker | OpenSwarmWorker
    until: float = 0.0


class DilocoWorker(RoundWorker):
    """Trains networks in rounds on this host. Runs on the gRPC thread.

    Args:
        faults: fault injection, for tests.
    """

    def __init__(
        self,
        swarm: Peers,
        blobs: BlobService,
        limits: Limits,
        compute: ComputePool,
        memory: Reservations,
        faults: Breakpoints,
    ) -> None:
        self._swarm = swarm
        self._blobs = blobs
        self._limits = limits
        self._compute = compute
        self._memory = memory
        self._faults = faults
        self._networks: dict[str, _Lease] = {}
        self._logs = LogCache(swarm)
        self._alarm = Alarm(self._expire)
        self._tasks = TaskSet("networks trained in rounds")
        self._notice, self._noticed_at = common_pb2.Notice(), -math.inf

    @property
    def _communities(self) -> dict[str, CommunityWorker]:
        """The workers of the networks that belong to a community."""
        return {
            network_id: entry.worker
            for network_id, entry in self._networks.items()
            if isinstance(entry.worker, CommunityWorker)
        }

    async def close(self) -> None:
        self._alarm.stop()
        ended = list(self._communities.values())
        self.end_all()
        await self._tasks.close()
        for worker in ended:
            await worker.tidy()

    def activities(self) -> dict[str, str]:
        return {network_id: worker.activity for network_id, worker in self._communities.items()}

    def notice(self) -> common_pb2.Notice | None:
        notice, age_s = copy(self._notice), loop_time() - self._noticed_at
        if age_s >= (notice.seconds_left or NOTICE_S):
            return None
        notice.seconds_left = max(0.0, notice.seconds_left - age_s)
        return notice

    def end_all(self) -> None:
        for network_id in list(self._networks):
            self._end(network_id)

    async def round(self, request: pnode_pb2.RoundRequest, caller: str) -> pnode_pb2.RoundReply:
        """Advances this host's work on a round, and reports its progress; see `RoundRequest`.

        Raises:
            MalformedError, ForgedError: the manifest or an assignment is invalid.
            RefusedError: this host does not take part, or not yet.
        """
        network_id = network_id_of(request.manifest)
        if request.stop:
            await self._stop(network_id, caller)
            return pnode_pb2.RoundReply()
        if request.HasField("notice"):
            self._take_notice(request.notice, caller)
        if self._compute.paused:
            raise RefusedError("this peer has paused", code=DRAINING)
        if request.steps > assignments.LOOP_STEPS_MAX or request.samples > assignments.ASSIGNED_MAX:
            raise RefusedError("the round has too many steps or samples", code=BAD_REQUEST)
        entry = self._networks.get(network_id)
        if entry is None:
            entry = self._add(network_id, request)
        elif entry.trainer.log.is_stuck:
            entry.trainer.log = self._logs.open(network_id, request.manifest, request.log_replicas)
        try:
            await entry.trainer.check_caller(caller)
        except RefusedError:
            if not entry.trainer.caller:
                self._networks.pop(network_id, None)
            raise
        entry.until = loop_time() + POLL_LEASE_S
        self._alarm.by(entry.until)
        return await entry.worker.round(request)

    async def _stop(self, network_id: str, caller: str) -> None:
        """Ends a lease early, if the network's orchestrator says so."""
        if (entry := self._networks.get(network_id)) is not None:
            await entry.trainer.check_caller(caller)
            if self._networks.get(network_id) is entry:
                self._end(network_id)

    def _take_notice(self, notice: common_pb2.Notice, caller: str) -> None:
        """Keeps a trusted node's notice, even if this node cannot read that network."""
        if caller in self._swarm.policy().trusted:
            self._notice, self._noticed_at = common_pb2.Notice(), loop_time()
            for name in ("standing", "why", "advice"):
                setattr(self._notice, name, printable(getattr(notice, name)[:NOTICE_CHARS_MAX]))
            self._notice.seconds_left = min(max(0.0, notice.seconds_left), QUARANTINE_MS / 1000)
            self._notice.rounds_left, self._notice.reason = notice.rounds_left, notice.reason

    def _add(self, network_id: str, request: pnode_pb2.RoundRequest) -> _Lease:
        trusted = trusted_nodes(open_manifest(request.manifest))
        if len(self._networks) >= TRAINED_MAX and not self._end_idlest(network_id):
            why = f"this peer trains {TRAINED_MAX} networks in rounds already"
            raise RefusedError(why, code=NO_MEMORY)
        spare = SpareMemory(self._memory, self._compute.workers)  # released once idle
        trainer = RoundTrainer(
            network_id,
            self._swarm,
            self._blobs,
            self._compute,
            self._memory,
            self._logs.open(network_id, request.manifest, request.log_replicas),
            InnerLoop(self._compute, self._faults.make_runner, spare),
            self._admit,
            partial(self._end, network_id),
            partial(self._end_idlest, network_id),
            trusted,
        )
        worker_class = CommunityWorker if trusted else OpenSwarmWorker
        worker = worker_class(
            network_id, trainer, self._swarm, self._blobs, self._tasks, self._faults
        )
        entry = self._networks[network_id] = _Lease(trainer, worker)
        return entry

    def _admit(self, history: History) -> Offer:
        """Raises RemoteError unless this host's policy allows it to train a network."""
        offer = validate_history(history, self._limits, wall_ms())
        if not offer.graph.rounds:
            raise RefusedError("that network does not train in rounds")
        return offer

    def _expire(self) -> float:
        now = loop_time()
        for entry in self._networks.values():
            if 0 < entry.until < now - POLL_WAIT_S:
                # This alarm is late, so it is this host that has stalled, not the orchestrator.
                entry.until = now + POLL_LEASE_S
        for network_id in [name for name, entry in self._networks.items() if entry.until <= now]:
            self._end(network_id)
        return min((entry.until for entry in self._networks.values()), default=math.inf)

    def _end_idlest(self, wanted: str) -> bool:
        """Evicts the other network that has been idle longest. Returns False if none is idle."""
        others = [name for name in self._networks if name != wanted]
        if not others:
            return False
        network_id = min(others, key=lambda name: self._networks[name].until)
        is_idle = self._networks[network_id].until - POLL_LEASE_S + EVICTABLE_S <= loop_time()
        if is_idle:
            self._end(network_id)
        return is_idle

    def _end(self, network_id: str) -> None:
        lease = self._networks.pop(network_id)
        worker = lease.worker
        worker.cancel()
        lease.trainer.release()
        self._logs.evict(self._networks.__contains__)
        self._memory.release(Use.ROUNDS, network_id)
        if isinstance(worker, CommunityWorker):
            self._tasks.spawn(worker.tidy())
