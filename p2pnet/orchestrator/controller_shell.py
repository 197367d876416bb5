"""The shell of `Controller`: runs the planner, calls hosts, and publishes records in the DHT."""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

from p2pnet.base.clock import wall_ms
from p2pnet.base.driver import Driver, TaskSet
from p2pnet.errors import P2PNetError, RefusedError, UsageError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.hops.peers import Peers
from p2pnet.hops.refusals import DRAINING, FAILED, raise_refusal
from p2pnet.log.frozen import States
from p2pnet.log.network_log import Log
from p2pnet.log.timings import CLAIM_LEASE_S
from p2pnet.orchestrator import controller_events as m
from p2pnet.orchestrator.controller import Controller
from p2pnet.orchestrator.controller_events import MakePlan, Planned
from p2pnet.orchestrator.controller_state import ControllerState, by_host
from p2pnet.orchestrator.placement.planner import PlacementPlanner, hosts_among, unplanned
from p2pnet.orchestrator.placement.replicas import NO_LIMITS
from p2pnet.orchestrator.placement.sharing import with_shared_weights
from p2pnet.records.keyspace import name_key, network_key, vnode_key
from p2pnet.records.record import OwnRecords
from p2pnet.storage.blob_store import BLOBS_BYTES_MAX, open_state
from p2pnet.v1 import common_pb2, orchestrator_pb2, pnode_pb2, records_pb2

logger = logging.getLogger(__name__)

PROBE_TIMEOUT_S = 1.5


class PlannerShell:
    """Plans placements for one network. Runs on the gRPC thread; searches on another."""

    def __init__(
        self,
        swarm: Peers,
        graph: CompiledGraph,
        network_id: str,
        limits: records_pb2.Limits = NO_LIMITS,
        exempt_host: str = "",
    ) -> None:
        self._swarm = swarm
        self._graph, self._network_id = graph, network_id
        self._planning = PlacementPlanner(
            graph, limits=limits, me=swarm.keypair.peer_id, exempt_host=exempt_host
        )

    async def plan(
        self,
        request: MakePlan,
        states: States | None = None,
        question: pnode_pb2.DescribeRequest | None = None,
    ) -> Planned:
        """Probes the requested hosts, then places the network on the usable ones.

        Hosts that have the frozen ones of `states` loaded already are preferred. With a
        `question` (see `with_shared_weights`), VNodes return to former hosts only if they fit.
        """
        answers = await asyncio.gather(*(self._describe(peer) for peer in request.probe))
        found = dict(zip(request.probe, answers, strict=True))
        absent = tuple(peer for peer, reply in found.items() if reply is None)
        rooms = {peer: reply.room_bytes for peer, reply in found.items() if reply is not None}
        members = [member for member in self._swarm.members() if member.alive]
        barred = {*request.exclude, *absent}
        policy, now_ms = self._swarm.policy(), wall_ms()
        eligible = [member for member in members if policy.may_host(member, now_ms)]
        hosts = hosts_among(eligible)
        usable = [host for host in hosts if host.peer_id not in barred]
        states = states or {}
        likely = {peer for ref in states.values() for peer in ref.holders}
        likely |= {peer for peers in request.current.values() for peer in peers}
        digests = {vnode: ref.digest for vnode, ref in states.items()}
        usable, asked = await with_shared_weights(
            self._swarm,
            self._graph,
            usable,
            digests,
            network_id=self._network_id,
            likely=likely,
            question=question,
            placed=by_host(request.current),
        )
        if question is not None:
            former = {
                peer
                for peer, reply in found.items()
                if reply is not None
                and all(row.network_id != self._network_id for row in reply.vnodes)
            }
            left = self._planning.with_probed_memory(request, usable, rooms | asked)
            if any(host.memory_free_bytes < 0 and host.peer_id in former for host in left):
                request = replace(request, current={})
        usable = self._planning.with_probed_memory(request, usable, rooms | asked)
        now = self._swarm.now()
        try:
            planned = await asyncio.to_thread(self._planning.plan, request, usable, now)
        except UsageError as error:
            planned = unplanned(request.purpose, error, len(hosts), len(usable), policy.hosts_note)
        return replace(planned, members=tuple(members), absent=absent)

    async def _describe(self, peer_id: str) -> pnode_pb2.DescribeReply | None:
        try:
            request = pnode_pb2.DescribeRequest(network_id=self._network_id)
            return await self._swarm.call(peer_id, request, timeout_s=PROBE_TIMEOUT_S)
        except P2PNetError:
            return None


# How long to wait for the DHT before the network proceeds. Records are only hints, and the puts are
# retried until they succeed.
PUBLISH_TIMEOUT_S = 3.0
# A record's TTL grows with its age up to this limit, because a stable placement tends to stay. A
# large model has hundreds of records, and renewing them often would keep hosts busy. After a
# change, new records replace the old ones immediately.
SETTLED_TTL_S_MAX = 900
# Each VNode's first TTL is this much longer than the last one's. So one record a second is renewed,
# instead of hundreds at once, during which a busy node would miss its probes.
TTL_STAGGER_S = 3
CLOSED_TTL_S = 30  # for a closed network: long enough for lookups to see it, then its name is free


class Publisher:
    """The DHT records of one network: its orchestrator, and the host of each VNode."""

    def __init__(self, swarm: Peers, state: ControllerState) -> None:
        self._swarm, self._state = swarm, state
        self._ttl_s = CLAIM_LEASE_S
        self._records = OwnRecords(swarm.keypair)
        self._keys: dict[bytes, None] = {}
        self._withdrawing: asyncio.Future[list[None]] | None = None
        self._term, self._network = 0, b""  # the newest network record

    async def publish(self, effect: m.Publish) -> None:
        """Publishes a term's records, and renews them until the next term's replace them."""
        state, term = self._state, effect.term
        network = records_pb2.NetworkRecord(
            network_id=state.network_id,
            name=state.graph.name,
            manifest=state.manifest,
            term=term,
            orchestrator=self._swarm.keypair.peer_id,
            vnodes=state.graph.vnodes(),
            state_url=state.parsed_manifest.state_url,
            log_replicas=effect.log_replicas,
        ).SerializeToString(deterministic=True)
        self._term, self._network = term, network
        jobs = self._network_jobs()
        for number, accepted in enumerate(effect.acceptances):
            allocation = records_pb2.Allocation.FromString(accepted.payload)
            key = vnode_key(state.network_id, allocation.vnode)
            body = accepted.SerializeToString(deterministic=True)
            kind = records_pb2.RECORD_KIND_ALLOCATION
            jobs.append((key, self._signer(key, kind, term, body, number * TTL_STAGGER_S)))
        self._keys.update(dict.fromkeys(key for key, _ in jobs))
        await self._put(jobs)

    async def retire(self) -> None:
        """Replaces the records of a closed network with short-lived ones."""
        self._ttl_s = CLOSED_TTL_S
        if self._network:
            await self._put(self._network_jobs())
        await self.close()

    def _network_jobs(self) -> list[tuple[bytes, Callable[[], common_pb2.Signed]]]:
        keys = (name_key(self._state.graph.name), network_key(self._state.network_id))
        kind = records_pb2.RECORD_KIND_NETWORK
        return [(key, self._signer(key, kind, self._term, self._network)) for key in keys]

    async def _put(self, jobs: Sequence[tuple[bytes, Callable[[], common_pb2.Signed]]]) -> None:
        puts = [asyncio.ensure_future(self._swarm.keep_record(*job)) for job in jobs]
        _, late = await asyncio.wait(puts, timeout=PUBLISH_TIMEOUT_S)
        for put in puts:
            put.add_done_callback(_log_failure)
        if late:
            logger.info("%s: %d records are not in the DHT yet", self._state.graph.name, len(late))

    async def close(self) -> None:
        """Stops renewing the records, so that they expire, even if this call is cancelled."""
        # Withdraw only once, and all at once: a later controller may reuse the keys.
        if keys := self._keys:
            self._keys = {}
            self._withdrawing = asyncio.gather(*map(self._withdraw, keys))
        if self._withdrawing is not None:
            # Peers refuse a record that is left over, so it would be put again every few seconds.
            await asyncio.shield(self._withdrawing)

    async def _withdraw(self, key: bytes) -> None:
        try:
            await self._swarm.drop_record(key)
        except P2PNetError as error:
            logger.info("a record could not be withdrawn from the DHT: %s", error)

    def _signer(
        self, key: bytes, kind: records_pb2.RecordKind, term: int, body: bytes, first_ttl_s: int = 0
    ) -> Callable[[], common_pb2.Signed]:
        """Returns a function that signs the record again, which is what restarts its TTL."""
        since = self._swarm.now()

        def make() -> common_pb2.Signed:
            held_s = int(self._swarm.now() - since)
            ttl_s = max(self._ttl_s, min(max(held_s, first_ttl_s), SETTLED_TTL_S_MAX))
            return self._records.sign(
                key, kind, term=term, ttl_s=ttl_s, now_ms=wall_ms(), body=body
            )

        return make


def _log_failure(put: asyncio.Future[int]) -> None:
    if not put.cancelled() and isinstance(error := put.exception(), P2PNetError):
        logger.info("a record did not reach the DHT: %s", error)


JOURNAL_TIMEOUT_S = 20.0
INTERNAL_ERROR = "internal error in the orchestrator: see its node's log"


async def call_host(swarm: Peers, call: m.CallHost) -> m.HostReplied | m.HostFailed:
    """Calls a host, and converts the outcome to an event."""
    try:
        reply: Any = await swarm.call(call.host, call.request, timeout_s=call.timeout_s)
    except P2PNetError as error:
        return m.HostFailed(call, str(error))
    if reply.HasField("refusal"):
        code = reply.refusal.code or FAILED
        return m.HostFailed(call, reply.refusal.detail, code)
    return m.HostReplied(call, reply)


OnOver = Callable[["ControllerShell", m.Stopped], None]
Plan = Callable[["ControllerShell", MakePlan], Awaitable[Planned]]


class ControllerShell:
    """Drives the `Controller` of one network. Runs on the gRPC thread.

    `on_over` is called once, when the controller stops. `plan` makes plans with `planner`.
    """

    def __init__(
        self, swarm: Peers, core: Controller, log: Log, on_over: OnOver, plan: Plan
    ) -> None:
        self.core = core
        self.settled = asyncio.Event()  # set once placed and published, or stopped
        self.over: m.Stopped | None = None
        self._swarm = swarm
        self._log = log
        state = core.network
        self._publisher = Publisher(swarm, state)
        self.planner = PlannerShell(
            swarm, state.graph, state.network_id, state.parsed_manifest.limits, state.exempt_host
        )
        self._on_over, self._plan = on_over, plan
        self._feeders: dict[int, asyncio.Queue[orchestrator_pb2.TrainEvent]] = {}
        self._feeder_numbers = itertools.count(1)
        self._driver = Driver[m.Event, m.Effect, common_pb2.Refusal | None](
            core, self._carry_out, swarm.now
        )
        self._tasks = TaskSet(f"network {core.network.graph.name}")

    @property
    def state(self) -> ControllerState:
        """The network's state; read-only."""
        return self.core.network

    # Called by the service

    def feed(self, event: m.Event) -> None:
        """Passes an event to the core and performs its effects."""
        self._driver.feed(event)

    def displace(self) -> None:
        """Takes a ready network out of memory; it is `settled` again once it is back."""
        self.settled.clear()
        self.feed(m.Displace())

    async def ask(self, make: Callable[[int], m.Event], timeout_s: float) -> None:
        """Sends the core a request and waits for its answer.

        Raises:
            RefusedError: the core refuses it, or does not answer in time.
        """
        try:
            raise_refusal(await asyncio.wait_for(self._driver.ask(make), timeout_s))
        except TimeoutError:
            state = self.state
            why = state.detail and f", since {state.graph.name} is {state.state}: {state.detail}"
            raise RefusedError(f"the request timed out{why}", code=FAILED) from None

    def connect_feeder(
        self, peer_id: str, allowed: str, begin: orchestrator_pb2.TrainBegin
    ) -> tuple[int, asyncio.Queue[orchestrator_pb2.TrainEvent]]:
        """Registers a feeder; returns its number and the queue of events for it.

        `allowed` is the peer id that authorizes it to train the network.
        """
        number = next(self._feeder_numbers)
        queue: asyncio.Queue[orchestrator_pb2.TrainEvent] = asyncio.Queue()
        self._feeders[number] = queue
        self.feed(m.FeederConnected(number, peer_id, allowed, begin))
        return number, queue

    def disconnect_feeder(self, number: int) -> None:
        """Unregisters a feeder whose stream is closed."""
        del self._feeders[number]
        self.feed(m.FeederDisconnected(number))

    async def stop(self) -> None:
        """Stops all background work and lets the records expire."""
        self._driver.close()
        await self._tasks.close()
        await self._publisher.close()
        await self._log.close()

    # Effects

    def _carry_out(self, effect: m.Effect) -> None:
        match effect:
            case m.ReadLog():
                self._spawn(self._read(effect), m.LogReadFailed)
            case m.Append():
                self._spawn(self._append(effect), m.NotAppended)
            case m.MakePlan():
                self._spawn(self._plan(self, effect), partial(m.Planned, effect.purpose, None))
            case m.CallHost():
                self._spawn(call_host(self._swarm, effect), partial(m.HostFailed, effect))
            case m.Publish():
                self._tasks.spawn(self._publish(effect))
            case m.StoreJournal():
                self._tasks.spawn(self._store_journal(effect))
            case m.SendToFeeder():
                if (queue := self._feeders.get(effect.feeder)) is not None:
                    queue.put_nowait(effect.event)  # events are per step, so the queue stays short
            case m.Answer():
                self._driver.answer(effect.ask, effect.refusal)
            case m.EmitEvent():
                self._swarm.emit(effect.event, **effect.fields)
            case m.Stopped():
                self.over = effect
                self.settled.set()
                is_closed = self.state.history.closing is not None
                records = self._publisher
                self._tasks.spawn(records.retire() if is_closed else records.close())
                level = logging.INFO if effect.code == DRAINING else logging.WARNING
                logger.log(level, "network %s: %s", self.state.graph.name, effect.reason)
                self._on_over(self, effect)

    def _spawn(self, job: Awaitable[m.Event], failed: Callable[[str], m.Event]) -> None:
        """Runs a job and feeds the core its result, or `failed(reason)` if it raises."""

        async def run() -> None:
            try:
                event = await job
            except P2PNetError as error:
                event = failed(str(error))
            except Exception:
                logger.exception("network %s: %s", self.state.graph.name, INTERNAL_ERROR)
                event = failed(INTERNAL_ERROR)
            self.feed(event)

        self._tasks.spawn(run())

    async def _read(self, effect: m.ReadLog) -> m.Event:
        return m.LogRead(tuple(await self._log.read(effect.from_slot)))

    async def _append(self, effect: m.Append) -> m.Event:
        return m.Appended(await self._log.append(self.state.history, effect.entry))

    async def _publish(self, effect: m.Publish) -> None:
        try:
            await self._publisher.publish(effect)
        finally:
            self.settled.set()  # so the submitter can look up the VNodes immediately

    async def _store_journal(self, effect: m.StoreJournal) -> None:
        """Stores a journal, best effort: it only lets audits name faulty hosts."""
        if url := self.state.parsed_manifest.state_url:
            with suppress(P2PNetError):
                store = open_state(url, BLOBS_BYTES_MAX)
                await asyncio.to_thread(store.put, effect.data)
        puts = [
            self._swarm.put_blob(
                holder, effect.data, network_id=self.state.network_id, timeout_s=JOURNAL_TIMEOUT_S
            )
            for holder in effect.holders
        ]
        await asyncio.gather(*puts, return_exceptions=True)
