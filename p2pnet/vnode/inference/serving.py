"""Serves whole networks for inference, from their latest commits (architecture.md, D13).

Callers hold leases, which they renew. This host reads the network's log itself, so callers choose
which networks it serves but not the weights. A commit is served until the next one is loaded beside
it. Serving uses only memory that hosted VNodes and rounds leave free, and is evicted if they need
it.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import math
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING

from p2pnet.base.clock import wall_ms
from p2pnet.base.driver import Alarm, TaskSet, loop_time
from p2pnet.base.units import format_size
from p2pnet.errors import P2PNetError, RefusedError, UnreachableError
from p2pnet.hops.peers import Peers
from p2pnet.hops.refusals import BUSY, CLOSED, NO_MEMORY, NOT_HOSTED, bad_request, clip, refused
from p2pnet.log.cache import LogCache
from p2pnet.log.frozen import States, is_community_release, pin_of
from p2pnet.log.history import History
from p2pnet.log.network_log import Log
from p2pnet.records.manifest import network_id_of
from p2pnet.storage.blob_service import BlobService
from p2pnet.v1 import common_pb2, pnode_pb2, records_pb2
from p2pnet.vnode.hosting.admission import Limits, validate_history
from p2pnet.vnode.hosting.hosted_network import SERVED_TERM, HostedNetwork, StateOf
from p2pnet.vnode.hosting.reservations import Reservations, Use
from p2pnet.vnode.preemption import urgent

if TYPE_CHECKING:
    from p2pnet.vnode.hosting.loading import LoadedVNodes

logger = logging.getLogger(__name__)

SERVED_MAX = 16  # networks
LESSEES_MAX = 16  # per network
SERVING_LEASE_S_MAX = 60
LOAD_WAIT_S = 3.0  # for a commit to load; loading then continues while the caller polls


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


@dataclass(eq=False)
class Serving:
    """The networks that this host serves. Runs on the gRPC thread.

    Args:
        load: creates a network's VNodes for inference, given a function that fetches states.
        dropped: called when a loaded network is no longer served.

    Attributes:
        networks: the ids of the loaded networks. Other threads read it, so it is replaced, never
            modified.
        stays_on_disk: the id of a network whose states are not deleted after loading.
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
        self.stays_on_disk = ""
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
        log = self._logs.open(network_id, request.manifest, request.keepers)
        until = until or loop_time() + min(request.lease_s, SERVING_LEASE_S_MAX)
        if not self._leases.renew(network_id, caller, until):
            self._logs.evict(self._served.__contains__)
            raise RefusedError("this peer serves its maximum of networks or callers", code=BUSY)
        served = self._served.setdefault(network_id, _Served(log))
        served.log = log
        self._alarm.by(until)
        if served.update is None or served.update.done():
            served.update = self._tasks.spawn(self._update(network_id, served))
        # A release never changes, and its user's next token may be waiting for this reply.
        if served.running is None or not _is_release(served.running.net):
            await asyncio.wait([served.update], timeout=LOAD_WAIT_S)
        if served.problem is not None:
            raise served.problem
        return pnode_pb2.ServeReply(ready=served.running is not None, step=served.commit[1])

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

    def end_releases(self) -> bool:
        """Stops serving communities' releases, to make room for a new one; False if none is."""
        releases = [net.network_id for net in self.present() if _is_release(net)]
        for network_id in releases:
            self._end(network_id, "a newer release needs its memory")
        return bool(releases)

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
        newest = (commit.epoch, commit.step) if commit else (0, 0)
        if served.running is not None and served.commit == newest:
            return
        states = dict(history.states)
        offer = validate_history(history, self.limits, wall_ms())
        size_bytes, weights = offer.size_bytes, offer.weights
        if offer.graph.trainable:  # two commits are in memory during a switch
            size_bytes = 2 * size_bytes - sum(weights.sizes.values())
        evict = partial(self._end, network_id, "VNodes need its memory")
        if not self.memory.reserve(Use.SERVED, network_id, size_bytes, evict, weights):
            room_bytes = self.memory.room_bytes(Use.SERVED, network_id, weights)
            raise RefusedError(
                f"this peer lacks the memory to serve it: {format_size(size_bytes)} are needed, "
                f"and {format_size(room_bytes)} free",
                code=NO_MEMORY,
            )
        me = dict.fromkeys(offer.graph.vnodes(), (self.limits.me,))
        net = replace(offer, term=SERVED_TERM, replicas=me).network(newest[1])
        net.access_changed(history.access)
        served.running, served.commit = await self._loaded(net, states), newest
        self._publish()
        self.swarm.emit(
            "serving", network=net.graph.name, network_id=network_id, step=net.base_step
        )

    async def _loaded(
        self, net: HostedNetwork, states: Mapping[str, common_pb2.BlobRef]
    ) -> LoadedVNodes:
        fetched: tuple[bytes, ...] = ()
        if not net.state_url:
            refs = list(states.values())
            fetched = await self.blobs.prefetch(refs, net.manifest, is_public=net.guard is None)

        try:
            if _is_release(net):
                await self._check_digest(net, states)
            loaded = self.load(net, lambda network_id, vnode: states.get(vnode))
            with urgent():  # or each VNode would wait for a training pass
                await loaded.ready()
            return loaded
        finally:  # this host does not store the commit
            if net.network_id != self.stays_on_disk:
                await self.blobs.release(fetched, net.network_id)

    async def _check_digest(self, net: HostedNetwork, states: States) -> None:
        """Refuses a release with BAD_REQUEST unless its weights have the digest that it pins.

        Clients compare that digest with the charter's.
        """
        from p2pnet.vnode.stored_weights import hash_states, in_order_of_names  # needs numpy

        digest, fetch = hashlib.sha256(), self.blobs.fetch
        where = net.network_id, net.state_url, net.guard
        for vnodes in in_order_of_names(states):
            found = {vnode: await fetch(states[vnode], *where) for vnode in vnodes}
            await asyncio.to_thread(hash_states, digest, found)
        pin = pin_of(records_pb2.Manifest.FromString(net.manifest.payload))
        if pin is None or pin.model_digest != digest.hexdigest():
            raise bad_request(
                f"the weights of {net.graph.name} lack the digest that its governors signed: "
                "do not use them, and notify the governors"
            )


def _is_release(net: HostedNetwork) -> bool:
    return is_community_release(records_pb2.Manifest.FromString(net.manifest.payload))
