"""Serves whole networks for inference, from their latest commits (architecture.md, D13).

Callers hold leases, which they renew. This host reads the network's log itself, so callers choose
which networks it serves but not the weights. A commit is served until the next one is loaded beside
it. Serving uses only memory that hosted VNodes and rounds leave free, and is evicted if they need
it. What only this node itself has asked for evicts nothing, and gives way to everything while idle.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING

from p2pnet.base.clock import wall_ms
from p2pnet.base.driver import Alarm, TaskSet, loop_time
from p2pnet.base.units import format_size
from p2pnet.compute.gpu_failures import GpuError
from p2pnet.compute.preemption import urgent
from p2pnet.errors import P2PNetError, RefusedError, UnreachableError
from p2pnet.graph.memory import KERNEL_BYTES, uses_kernels
from p2pnet.hops.peers import Peers
from p2pnet.hops.refusals import BUSY, CLOSED, NO_MEMORY, NOT_HOSTED, clip, refused
from p2pnet.log.cache import LogCache
from p2pnet.log.history import History
from p2pnet.log.network_log import Log
from p2pnet.records.manifest import network_id_of
from p2pnet.storage.blob_service import BlobService
from p2pnet.v1 import common_pb2, pnode_pb2
from p2pnet.vnode.hosting.admission import Limits, Offer, validate_history
from p2pnet.vnode.hosting.hosted_network import SERVED_TERM, HostedNetwork, StateOf
from p2pnet.vnode.hosting.reservations import Reservations, Use
from p2pnet.vnode.inference.release_download import check_digest, is_pinned_release

if TYPE_CHECKING:
    from p2pnet.vnode.hosting.loading import LoadedVNodes

logger = logging.getLogger(__name__)

SERVED_MAX = 16  # networks
LESSEES_MAX = 16  # per network
SERVING_LEASE_S_MAX = 60
LOAD_WAIT_S = 3.0  # for a commit to load; loading then continues while the caller polls
IDLE_MODEL_S = 60.0  # without a request
THIS_NODE = ""  # the caller, for a network that is loaded in case somebody asks


class Leases:
    """The callers' leases on served networks. Sans-I/O."""

    def __init__(self) -> None:
        self._until: dict[str, dict[str, float]] = {}  # by network id and caller

    def renew(self, network_id: str, caller: str, until: float) -> bool:
        """Grants or extends a lease; returns False if there are too many networks or callers."""
        if network_id not in self._until and len(self._until) >= SERVED_MAX:
            return False
        callers = self._until.setdefault(network_id, {})
        if caller not in callers and len(callers) >= LESSEES_MAX:
            return False
        callers[caller] = until
        return True

    def end(self, network_id: str, caller: str) -> None:
        self._until.get(network_id, {}).pop(caller, None)

    def is_requested(self, network_id: str) -> bool:
        """Whether anybody but this node itself has a lease."""
        return any(caller != THIS_NODE for caller in self._until.get(network_id, ()))

    def forget(self, network_id: str) -> None:
        """Ends all leases on a network."""
        self._until.pop(network_id, None)

    def expire(self, now: float) -> list[str]:
        """Removes and returns the networks whose leases have all ended."""
        for callers in self._until.values():
            for caller in [name for name, until in callers.items() if until <= now]:
                del callers[caller]
        over = [network_id for network_id, callers in self._until.items() if not callers]
        for network_id in over:
            del self._until[network_id]
        return over

    def deadline(self) -> float:
        """When the next lease ends; infinity: never."""
        ends = (until for callers in self._until.values() for until in callers.values())
        return min(ends, default=math.inf)


@dataclass(slots=True)
class _Served:
    log: Log
    update: asyncio.Task[None] | None = None
    running: LoadedVNodes | None = None  # None until a commit is loaded
    commit: tuple[int, int] = (0, 0)  # its term and step
    problem: RefusedError | None = None  # why it cannot be served
    used_at: float = -math.inf


@dataclass(eq=False)
class Serving:
    """The networks that this host serves. Runs on the gRPC thread.

    Args:
        load: creates a network's VNodes for inference, given a function that fetches states.
        dropped: called when a loaded network is no longer served.

    Attributes:
        networks: the ids of the loaded networks. Other threads read it, so it is replaced, never
            modified.
        stays_on_disk: the ids of the networks whose states are not deleted after loading.
        verified: the id of a release whose pinned states are known to have its model digest.
        read_log: reads the log of a network, given its id.
        loaded: called whenever a network is found to be loaded at its latest commit.
    """

    swarm: Peers
    blobs: BlobService
    limits: Limits
    memory: Reservations
    load: Callable[[HostedNetwork, StateOf], LoadedVNodes]
    dropped: Callable[[HostedNetwork], None]

    def __post_init__(self) -> None:
        self.networks: tuple[str, ...] = ()
        self.stays_on_disk: Collection[str] = ()
        self.verified = ""
        self.read_log: Callable[[str, Log], Awaitable[History]] = lambda _, log: log.history()
        self.loaded: Callable[[History, HostedNetwork], Awaitable[None]] | None = None
        self._leases = Leases()
        self._logs = LogCache(self.swarm)
        self._served: dict[str, _Served] = {}
        self._alarm = Alarm(self._expire)
        self._tasks = TaskSet("networks served whole")

    async def close(self) -> None:
        self._alarm.stop()
        await self._tasks.close()

    async def serve(
        self, request: pnode_pb2.ServeRequest, caller: str, until: float = 0.0
    ) -> pnode_pb2.ServeReply:
        """Renews a lease on a network's latest commit; replies whether it is loaded yet.

        Args:
            until: the end of the lease, instead of the one that the caller asks for.

        Raises:
            MalformedError, ForgedError: the manifest is invalid.
            RefusedError: it cannot be served here.
        """
        network_id = network_id_of(request.manifest)
        if not (request.lease_s or until):
            self.end_lease(network_id, caller)
            return pnode_pb2.ServeReply()
        log = self._logs.open(network_id, request.manifest, request.log_replicas)
        until = until or loop_time() + min(request.lease_s, SERVING_LEASE_S_MAX)
        if not self._leases.renew(network_id, caller, until):
            self._logs.evict(self._served.__contains__)
            raise RefusedError("this peer serves its maximum of networks or callers", code=BUSY)
        served = self._served.setdefault(network_id, _Served(log))
        served.log = log
        self._alarm.by(until)
        self.mark_idle()
        if served.update is None or served.update.done():
            served.update = self._tasks.spawn(self._update(network_id, served))
        # These never change, and their user's next token may be waiting for this reply.
        is_frozen = is_pinned_release(request.manifest) or network_id in self.stays_on_disk
        if served.running is None or not is_frozen:
            await asyncio.wait([served.update], timeout=LOAD_WAIT_S)
        if served.problem is not None:
            raise served.problem
        return pnode_pb2.ServeReply(ready=served.running is not None, step=served.commit[1])

    def keep_loaded(self, network_id: str, until: float) -> None:
        """Gives this node a lease on a network that is served or being loaded."""
        if network_id in self._served and self._leases.renew(network_id, THIS_NODE, until):
            self._alarm.by(until)

    def mark_idle(self) -> None:
        """Lets anything evict the networks that nobody has asked for lately."""
        for network_id, served in self._served.items():
            is_used = served.running is None or loop_time() < served.used_at + IDLE_MODEL_S
            is_idle = not (is_used or self._leases.is_requested(network_id))
            self.memory.set_idle(Use.SERVED, network_id, is_idle=is_idle)

    def end_lease(self, network_id: str, caller: str) -> None:
        """Ends a caller's lease, and stops serving the network if that was the last one."""
        self._leases.end(network_id, caller)
        self._expire()

    def find(self, network_id: str, node: str) -> LoadedVNodes:
        """The loaded VNodes for an inference request to this node; raises RefusedError."""
        served = self._served.get(network_id)
        if served is not None and served.running is not None:
            with suppress(KeyError):
                served.running.net.graph.home(node)
                served.used_at = loop_time()
                self.memory.set_idle(Use.SERVED, network_id, is_idle=False)
                return served.running
        raise RefusedError(f"this peer does not serve {node[:80]} now", code=NOT_HOSTED)

    def graph_of(self, network_id: str) -> HostedNetwork | None:
        """A network that is served here, or None."""
        served = self._served.get(network_id)
        return None if served is None or served.running is None else served.running.net

    def present(self) -> list[HostedNetwork]:
        """The loaded networks, each at its `base_step`."""
        return [served.running.net for served in self._served.values() if served.running]

    def end_all(self, reason: str) -> None:
        """Stops serving all networks, until callers request them again."""
        for network_id in list(self._served):
            self._end(network_id, reason)

    def end_frozen(self) -> bool:
        """Stops serving releases and imported models, to make room; False if there are none."""
        frozen = [net.network_id for net in self.present() if not net.graph.trainable]
        for network_id in frozen:
            self._end(network_id, "another model needs its memory")
        return bool(frozen)

    def _expire(self) -> float:
        for network_id in self._leases.expire(loop_time()):
            self._end(network_id, "nobody wants it any more")
        return self._leases.deadline()

    def _end(self, network_id: str, reason: str) -> None:
        self._leases.forget(network_id)
        self.memory.release(Use.SERVED, network_id)
        served = self._served.pop(network_id, None)
        self._logs.evict(self._served.__contains__)
        if served is None:
            return
        if served.update is not None:
            served.update.cancel()
        if served.running is not None:
            served.running.release()
            self.dropped(served.running.net)
            self._publish()
            name = served.running.net.graph.name
            self.swarm.emit("serving_over", network=name, network_id=network_id, reason=reason)

    def _publish(self) -> None:
        self.networks = tuple(sorted(net.network_id for net in self.present()))

    # Loading the latest commit

    async def _update(self, network_id: str, served: _Served) -> None:
        """Loads the latest commit, unless it is already served."""
        try:
            history = await self.read_log(network_id, served.log)
            await self._load_last(history, served)
            if self.loaded is not None and served.running is not None:
                await self.loaded(history, served.running.net)
        except GpuError:
            pass  # the node has dropped all networks, and the next request loads this on the CPU
        except P2PNetError as error:
            served.problem = refused(error)
            if served.running is not None and served.problem.code != CLOSED:
                logger.info(
                    "network %s is still served from its previous commit: %s", network_id, error
                )
                served.problem = None
                return
            served.update = None  # so that `_end` does not cancel this task
            self._end(network_id, clip(str(error)))

    async def _load_last(self, history: History, served: _Served) -> None:
        network_id = history.network_id
        if history.closing is not None:
            raise RefusedError("the network's owner has closed it", code=CLOSED)
        commit, genesis = history.commit, history.genesis
        if genesis is None:
            raise UnreachableError("the network has not been placed yet")
        newest = (commit.term, commit.step) if commit else (0, 0)
        if served.running is not None and served.commit == newest:
            served.running.net.access_changed(history.access)
            return
        states = dict(history.states)
        offer = validate_history(history, self.limits, wall_ms())
        size_bytes, weights = offer.size_bytes, offer.weights
        if offer.graph.trainable:  # two commits are in memory during a switch
            size_bytes = 2 * size_bytes - sum(weights.sizes.values())
        evict = partial(self._end, network_id, "VNodes need its memory")
        room_bytes = self._room_for(offer)
        if size_bytes > room_bytes:
            raise RefusedError(
                f"this peer lacks the memory to serve it: {format_size(size_bytes)} are needed, "
                f"and {format_size(room_bytes)} free",
                code=NO_MEMORY,
            )
        self.memory.reserve(Use.SERVED, network_id, size_bytes, evict, weights)
        me = dict.fromkeys(offer.graph.vnodes(), (self.limits.me,))
        net = replace(offer, term=SERVED_TERM, replicas=me).network(newest[1])
        net.access_changed(history.access)
        served.running, served.commit = await self._loaded(net, states), newest
        self.mark_idle()
        self._publish()
        self.swarm.emit(
            "serving", network=net.graph.name, network_id=network_id, step=net.base_step
        )

    def _room_for(self, offer: Offer) -> int:
        """A network that nobody has asked for must fit into free memory, with its kernels."""
        memory, network_id = self.memory, offer.network_id
        if self._leases.is_requested(network_id):
            return memory.room_bytes(Use.SERVED, network_id, offer.weights)
        free_bytes = memory.room_bytes(max(Use), network_id, offer.weights)
        lacks_kernels = uses_kernels(offer.graph) and not memory.size_bytes(Use.KERNELS)
        return max(0, free_bytes - KERNEL_BYTES) if lacks_kernels else free_bytes

    async def _loaded(
        self, net: HostedNetwork, states: Mapping[str, common_pb2.BlobRef]
    ) -> LoadedVNodes:
        fetched: tuple[bytes, ...] = ()
        is_release = is_pinned_release(net.manifest)
        # `prefetch` restricts states to one network, so a job would download its base again.
        is_base = net.network_id in self.stays_on_disk and not is_release
        if not (net.state_url or is_base):
            refs = list(states.values())
            fetched = await self.blobs.prefetch(refs, net.manifest, is_public=net.guard is None)

        try:
            if is_release and net.network_id != self.verified:
                await check_digest(self.blobs, net, states)
            loaded = self.load(net, lambda network_id, vnode: states.get(vnode))
            with urgent():  # or each VNode would wait for a training pass
                await loaded.ready()
            return loaded
        finally:  # this host does not store the commit
            if net.network_id not in self.stays_on_disk:
                await self.blobs.release(fetched, net.network_id)
