"""The gRPC service through which a node orchestrates networks.

A node orchestrates the networks that were submitted to it or that it took over (`ControllerShell`).
It also watches the orchestrators of networks that it hosts or whose logs it replicates
(`LeaderTakeoverShell`).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from random import SystemRandom

from p2pnet import wiring
from p2pnet.base.clock import wall_ms
from p2pnet.base.core import keep_latest
from p2pnet.base.driver import TaskSet
from p2pnet.base.keys import KeyPair, sha256, short
from p2pnet.base.tasks import wait_until_set
from p2pnet.errors import P2PNetError, RefusedError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.compiler import from_json
from p2pnet.graph.settings import OFF
from p2pnet.graph.swarm_defaults import exempt_host
from p2pnet.hops.peers import Peers
from p2pnet.hops.refusals import (
    BAD_REQUEST,
    BUSY,
    CLOSED,
    DRAINING,
    FAILED,
    NOT_GRANTED,
    NOT_IN_SERVICE,
    STALE_TERM,
    UNKNOWN_NETWORK,
)
from p2pnet.log.cache import LogCache
from p2pnet.log.history import History
from p2pnet.log.jobs import OpenJob
from p2pnet.log.timings import CLAIM_LEASE_S, PLACE_WAIT_S, SUBMIT_HANDLER_S
from p2pnet.net.rpc.methods import Caller, Method, served
from p2pnet.node.timings import LEAVE_TIMEOUT_S
from p2pnet.orchestrator import controller_events as m
from p2pnet.orchestrator.controller import NOT_IN_USE, Controller
from p2pnet.orchestrator.controller_shell import ControllerShell, call_host
from p2pnet.orchestrator.controller_state import ControllerState
from p2pnet.orchestrator.displacement import Displacement
from p2pnet.orchestrator.leader_takeover import (
    KnownNetwork,
    closed_by_owner,
    of_history,
    of_manifest,
)
from p2pnet.orchestrator.leader_takeover_shell import LeaderTakeoverShell
from p2pnet.orchestrator.network_calls import NetworkCalls
from p2pnet.orchestrator.overview import Overview
from p2pnet.orchestrator.stored_networks import StoredNetworks
from p2pnet.orchestrator.training.verifier import Verifier
from p2pnet.records.manifest import MOVING, grants, network_id_of, open_manifest
from p2pnet.records.observed_addresses import sign_observed_address
from p2pnet.records.service import Serves, serves_all
from p2pnet.storage.referenced_states import clean
from p2pnet.v1 import common_pb2, records_pb2
from p2pnet.v1 import orchestrator_pb2 as pb

logger = logging.getLogger(__name__)

secret_random = SystemRandom().random  # unpredictable for other peers

NETWORKS_MAX = 256
JOBS_EVERY_S = 0.2
CLEAN_EVERY_S = 3600.0
FORMER_MAX = 256
OPEN_LOGS_MAX = 8
SUCCESSORS_ASKED = 4
RESIGN_TIMEOUT_S = 6.0
SUCCEED_TIMEOUT_S = 6.0


# Returns the networks that this node hosts or whose logs it replicates.
ListNetworks = Callable[[], Iterable[KnownNetwork]]

VERIFIER: wiring.Hook[
    Callable[
        [Peers, Callable[[], float], Path | None, Callable[[], Iterable[CompiledGraph]]], Verifier
    ]
] = wiring.Hook("verifier")


class Orchestrator:
    """All networks that this node orchestrates. Runs on the gRPC thread."""

    def __init__(
        self,
        swarm: Peers,
        state_url: str = "",
        *,
        local_networks: ListNetworks = tuple,
        logs: Callable[[], Iterable[History]] = tuple,
        local_log: Callable[[str], History | None] = lambda network_id: None,
        serves: Serves = serves_all,
        draw: Callable[[], float] = secret_random,
        records: Path | None = None,
    ) -> None:
        """`records` is the file for hosts' reputations; None keeps them only in memory."""
        self._swarm = swarm
        self._state_url = state_url
        self._serves = serves
        self._draw = draw  # decides which steps are verified
        self._reputation_path = records
        self._verifier: Verifier | None = None  # created for the first verified network
        self._networks: dict[str, ControllerShell] = {}
        self._has_networks = asyncio.Event()
        self._logs = LogCache(swarm, OPEN_LOGS_MAX)  # opened for takeovers, finished or not
        self._former: dict[tuple[str, str], m.Stopped] = {}  # by community and network
        self._draining = False
        self._stored = StoredNetworks(
            swarm,
            self._networks,
            local_log,
            read=lambda history: self._read(_known(history)),
            take_over=lambda history: self._take_over(_known(history), "it is in use again"),
        )
        self._displacement = Displacement(swarm, self._networks, local_log, self._stored.unload)
        self._calls = NetworkCalls(swarm, self._find, self._stored, self._displacement)
        self._summary = Overview(logs, self._status_of)
        self._tasks = TaskSet("the orchestrator role")
        self._takeover = LeaderTakeoverShell(
            swarm,
            partial(self._follow_policy, local_networks),
            holds=self._term_of,
            take_over=self._take_over,
            is_stored=lambda network_id: network_id in self._stored,
            state_url=state_url,
        )

    def services(self) -> dict[str, Mapping[str, Method]]:
        """The gRPC methods."""
        methods = {
            **self._calls.methods(),
            **served(self._submit, timeout_s=SUBMIT_HANDLER_S),
            **served(
                self._leaving, self._lease, self._succeed, self._observe_address, self._standings
            ),
            **served(self._overview, self._unload),
        }
        return {"Orchestrator": methods}

    def start(self) -> None:
        """Starts watching networks that other nodes orchestrate."""
        self._takeover.start()
        if self._state_url:
            self._tasks.spawn(self._clean())

    async def _clean(self) -> None:
        """Periodically deletes unreferenced states from this node's state store."""
        while True:
            await asyncio.sleep(CLEAN_EVERY_S * (0.5 + self._draw()))  # jitter across nodes
            try:
                await asyncio.to_thread(clean, self._state_url)
            except P2PNetError as error:
                logger.warning("cannot delete old states in %s: %s", self._state_url, error)

    def feeds(self, feed: Callable[[Sequence[OpenJob]], None]) -> None:
        """Calls `feed` with the jobs that this node must feed, whenever they change."""

        async def watch() -> None:
            last: list[bytes] = []
            while True:
                jobs = self.jobs()
                if (keys := [job.job.signed.payload for job in jobs]) != last:
                    await asyncio.to_thread(feed, jobs)  # the first call imports large modules
                    last = keys
                if not (self._networks or last):  # as on most nodes
                    self._has_networks.clear()
                    await self._has_networks.wait()
                await asyncio.sleep(JOBS_EVERY_S)

        self._tasks.spawn(watch())

    async def close(self) -> None:
        """Stops orchestrating all networks."""
        await self._takeover.close()
        await self._tasks.close()
        await asyncio.gather(*(network.stop() for network in list(self._networks.values())))
        if self._verifier is not None:
            await self._verifier.close()

    async def resign(self) -> list[str]:
        """Hands every network over to another orchestrator; returns the names where that failed."""
        self._draining = True
        networks = list(self._networks.values())
        handed = await asyncio.gather(*map(self._hand_over, networks))
        return [net.state.graph.name for net, ok in zip(networks, handed, strict=True) if not ok]

    def accept_again(self) -> None:
        """Accepts networks again after `resign`."""
        self._draining = False

    def names(self) -> list[str]:
        """The names of the networks that this node orchestrates."""
        return sorted(network.state.graph.name for network in list(self._networks.values()))

    def member_changed(self, peer_id: str, alive: bool, why: str) -> None:
        """Forwards a membership change to the controllers and to the takeover logic."""
        known = next((peer for peer in self._swarm.members() if peer.peer_id == peer_id), None)
        event = m.MemberJoined(peer_id, known) if alive else m.MemberGone(peer_id, why)
        for network in list(self._networks.values()):
            network.feed(event)
        self._takeover.members_changed()

    def _follow_policy(self, local_networks: ListNetworks) -> Iterable[KnownNetwork]:
        """Applies changes of the policy, every second; returns the networks to watch."""
        policy, now_ms = self._swarm.policy(), wall_ms()
        for network in list(self._networks.values()):
            manifest, hosts = network.state.manifest, network.state.current_hosts
            if why := policy.why_ended(manifest):
                network.feed(m.Excluded(why if policy.why_excluded(manifest) else MOVING))
            elif others := {host for host in hosts if not policy.relies_on(host)}:
                for host in self._swarm.members():
                    if host.peer_id in others and not policy.may_host(host, now_ms):
                        network.feed(m.HostDistrusted(host.peer_id))
        self._stored.unload_unused()
        return [known for known in local_networks() if not policy.why_ended(known.manifest)]

    # Starting and taking over networks

    async def _submit(self, request: pb.SubmitRequest, caller: Caller) -> pb.SubmitReply:
        with _refusing():
            state = await self._start_submitted(request)
        locations = state.locations()
        return pb.SubmitReply(network_id=state.network_id, term=state.term, locations=locations)

    async def _start_submitted(self, request: pb.SubmitRequest) -> ControllerState:
        manifest = open_manifest(request.manifest)
        network_id = network_id_of(request.manifest)
        network = self._networks.get(network_id)
        if network is None:  # a repeated request gets the same answer
            graph = await asyncio.to_thread(from_json, request.graph)
            if sha256(request.graph) != manifest.spec_digest or graph.name != manifest.name:
                raise RefusedError("the graph does not match the manifest", code=BAD_REQUEST)
            network = self._networks.get(network_id)  # a retry may have overtaken this request
        if network is None:
            self._check_name(manifest)
            history = History(network_id)
            network = self._start_controller(request.manifest, manifest, graph, history, request)
            network.feed(m.Begin("submitted"))
        if not await wait_until_set(network.settled, PLACE_WAIT_S):
            state = network.state
            raise RefusedError(
                f"{manifest.name} was submitted, but is still {state.state}: "
                f"{state.detail or 'wait'} (`p2pnet status {manifest.name}` shows details)",
                code=BUSY,
            )
        if network.over is not None:
            raise RefusedError(network.over.reason, code=network.over.code)
        return network.state

    async def _unload(self, request: pb.UnloadRequest, caller: Caller) -> pb.UnloadReply:
        self._trusted_key()
        if request.network_ids:
            return pb.UnloadReply(network_ids=await self._displacement.give_way(request))
        return pb.UnloadReply(network_ids=self._stored.unload_all())

    def _check_name(self, new: records_pb2.Manifest) -> None:
        """Refuses the second of two simultaneous commands, which both found a name to be free."""
        if not new.community or new.predecessors:
            return
        for network in self._networks.values():
            known = network.state.parsed_manifest
            if network.over is None and (known.community, known.name) == (new.community, new.name):
                why = "another command has just created it: wait for that one, or use another name"
                raise RefusedError(why, code=BAD_REQUEST)

    async def _take_over(
        self, target: KnownNetwork, reason: str, handed_by: str = ""
    ) -> ControllerShell:
        """Reads the log, checks the owner's grant, and starts claiming the network.

        `handed_by` is the orchestrator that hands it over; the log must confirm that.

        Raises:
            P2PNetError: this node is not allowed or not able to take over.
        """
        network_id = target.network_id
        if (network := self._networks.get(network_id)) is not None:
            return network
        self._check_may_take(network_id, target.manifest, target.parsed_manifest)
        history = await self._read(target)
        if handed_by and history.orchestrator != handed_by:
            raise RefusedError("another orchestrator has that network", code=UNKNOWN_NETWORK)
        if history.genesis is None:
            raise RefusedError("cannot read the start of the network's log", code=UNKNOWN_NETWORK)
        graph = await asyncio.to_thread(from_json, history.genesis.graph)
        if (network := self._networks.get(network_id)) is not None:
            return network
        network = self._start_controller(target.manifest, target.parsed_manifest, graph, history)
        network.feed(m.Begin(reason, history.term if handed_by else target.term))
        return network

    async def _read(self, target: KnownNetwork) -> History:
        """Reads a network's log, resuming where the last attempt stopped, since it may be long.

        The open `Log` is cached for the controller, or for the next attempt.

        Raises:
            RefusedError: too many logs are being read (code BUSY).
            UnreachableError: the log cannot be read.
        """
        if not self._logs.has_room_for(target.network_id):
            raise RefusedError("this peer is reading too many logs; try again later", code=BUSY)
        log = self._logs.open(target.network_id, target.manifest, target.log_replicas)
        return (await log.history()).copy()

    def _check_may_take(
        self, network_id: str, signed: common_pb2.Signed, parsed: records_pb2.Manifest
    ) -> None:
        """Raises RefusedError if this node must not orchestrate the network."""
        if self._draining:
            raise RefusedError("this peer is leaving", code=DRAINING)
        if len(self._networks) >= NETWORKS_MAX:
            raise RefusedError(f"this orchestrator already has {NETWORKS_MAX} networks")
        if not grants(parsed, self._swarm.keypair.peer_id):
            raise RefusedError(
                "the network's owner does not let this peer orchestrate it", code=NOT_GRANTED
            )
        if parsed.state_url not in ("", self._state_url):
            # Only this machine's user decides which directories are written to.
            raise RefusedError(
                f"this peer was not started with --state {parsed.state_url}", code=NOT_GRANTED
            )
        policy = self._swarm.policy()
        if why := policy.why_not_run(signed) or self._serves(network_id, parsed.owner):
            raise RefusedError(why, code=NOT_IN_SERVICE)

    def _start_controller(
        self,
        signed: common_pb2.Signed,
        parsed: records_pb2.Manifest,
        graph: CompiledGraph,
        history: History,
        submitted: pb.SubmitRequest | None = None,
    ) -> ControllerShell:
        network_id = history.network_id
        assert network_id not in self._networks
        self._check_may_take(network_id, signed, parsed)
        key = self._swarm.keypair
        is_verified = graph.check_mode != OFF or (parsed.community and graph.rounds)
        verifier = self._node_verifier() if is_verified else None
        core = Controller(
            key,
            history,
            signed,
            graph,
            submitted=submitted,
            verifier=verifier,
            exempt_host=exempt_host(self._swarm.policy(), parsed.owner_node, key.peer_id),
            wall_ms=wall_ms,
        )
        log = self._logs.take(network_id, signed)
        network = ControllerShell(self._swarm, core, log, self._stopped, self._displacement.plan)
        self._networks[network_id] = network
        self._has_networks.set()
        self._former.pop((parsed.community, network_id), None)
        return network

    def _node_verifier(self) -> Verifier:
        if self._verifier is None:
            self._verifier = VERIFIER.load()(
                self._swarm,
                self._draw,
                self._reputation_path,
                lambda: [network.state.graph for network in self._networks.values()],
            )
        return self._verifier

    def _stopped(self, network: ControllerShell, over: m.Stopped) -> None:
        state = network.state
        if self._networks.get(state.network_id) is network:
            del self._networks[state.network_id]
            key = state.parsed_manifest.community, state.network_id
            keep_latest(self._former, key, over, FORMER_MAX)
        self._takeover.over(state.history, superseded=over.code == STALE_TERM)
        self._tasks.spawn(self._stop_later(network))

    async def _stop_later(self, network: ControllerShell) -> None:
        # Give the last messages to feeders and hosts time to be sent.
        await asyncio.sleep(RESIGN_TIMEOUT_S)
        await network.stop()

    def _term_of(self, network_id: str) -> int:
        """The term in which this node orchestrates a network; 0 if it does not."""
        network = self._networks.get(network_id)
        return 0 if network is None else max(1, network.state.term)

    # A community's volunteers

    async def _overview(self, request: pb.OverviewRequest, caller: Caller) -> pb.OverviewReply:
        self._trusted_key()
        if request.displaceable_only:
            return pb.OverviewReply(displaceable=self._displacement.displaceable())
        return self._summary.reply(request, self._swarm.policy(), self._swarm.now())

    def _status_of(self, network_id: str) -> pb.StatusReply | None:
        network = self._networks.get(network_id)
        return None if network is None else network.core.status()

    async def _observe_address(
        self, request: pb.ObserveAddressRequest, caller: Caller
    ) -> pb.ObserveAddressReply:
        key = self._trusted_key()
        sighting = sign_observed_address(key, caller.peer_id, caller.ip_group, request.challenge)
        return pb.ObserveAddressReply(observed_address=sighting)

    async def _standings(self, request: pb.StandingsRequest, caller: Caller) -> pb.StandingsReply:
        self._trusted_key()
        return await self._node_verifier().serve_standings(request, (caller.peer_id, *caller.also))

    def _trusted_key(self) -> KeyPair:
        """This node's key. Raises RefusedError unless a community trusts it."""
        if (key := self._swarm.keypair).peer_id not in self._swarm.policy().trusted:
            raise RefusedError("this peer is no community's trusted node", code=NOT_GRANTED)
        return key

    # Handing networks over

    async def _hand_over(self, network: ControllerShell) -> bool:
        state = network.state
        try:
            await network.ask(m.Resign, RESIGN_TIMEOUT_S)
        except P2PNetError as error:
            logger.warning("%s is handed over without a final commit: %s", state.graph.name, error)
            self._networks.pop(state.network_id, None)
            await network.stop()
        if state.history.closing is not None:
            return True
        request = pb.SucceedRequest(
            network_id=state.network_id,
            term=state.history.term,
            log_replicas=state.history.log_replicas,
            manifest=state.manifest,
        )
        for peer_id in self._takeover.successors(state.history)[:SUCCESSORS_ASKED]:
            call = m.CallHost(peer_id, request, SUCCEED_TIMEOUT_S)
            if isinstance(answer := await call_host(self._swarm, call), m.HostReplied):
                return True
            logger.info("peer %s does not take over: %s", short(peer_id), answer.reason)
        return False

    async def _succeed(self, request: pb.SucceedRequest, caller: Caller) -> pb.SucceedReply:
        target = of_manifest(
            request.manifest, request.term, caller.peer_id, request.log_replicas[:16]
        )
        if target is None or target.network_id != request.network_id:
            raise RefusedError("the manifest belongs to another network", code=BAD_REQUEST)
        known = self._takeover.known(request.network_id)
        if known is not None and known.term > request.term:
            raise RefusedError("another orchestrator has that network", code=BAD_REQUEST)
        with _refusing():
            reason = f"orchestrator {short(caller.peer_id)} hands it over"
            network = await self._take_over(target, reason, handed_by=caller.peer_id)
        await wait_until_set(network.settled, SUCCEED_TIMEOUT_S)  # the controller keeps trying
        return pb.SucceedReply(term=network.state.term)

    async def _lease(self, request: pb.LeaseRequest, caller: Caller) -> pb.LeaseReply:
        if request.network_id in self._stored and not self._draining:
            # This node would load it. Term 0 ranks it below a node that has done so.
            return pb.LeaseReply(lease_s=CLAIM_LEASE_S)
        network = self._find(request.network_id)
        if not network.core.holds(self._swarm.now()):
            raise RefusedError("this orchestrator cannot write the network's log", code=BUSY)
        return pb.LeaseReply(term=network.state.term, lease_s=CLAIM_LEASE_S)

    async def _leaving(self, request: pb.LeavingRequest, caller: Caller) -> pb.LeavingReply:
        return pb.LeavingReply(moved=await self.move_away(caller.peer_id))

    async def move_away(self, peer_id: str) -> int:
        """Moves all VNodes off a leaving host; returns how many were moved."""
        networks = [network for network in self._networks.values() if network.core.needs(peer_id)]
        moves = (self._move_away(network, peer_id) for network in networks)
        return sum(await asyncio.gather(*moves))

    async def _move_away(self, network: ControllerShell, peer_id: str) -> int:
        before = sum(1 for host in network.state.placement.values() if host == peer_id)
        try:
            await network.ask(lambda ask: m.HostLeaving(ask, peer_id), LEAVE_TIMEOUT_S)
        except P2PNetError as error:
            logger.warning(
                "network %s: peer %s leaves before its VNodes are moved: %s",
                network.state.graph.name, short(peer_id), error,
            )  # fmt: skip
            return 0
        return before

    def jobs(self) -> list[OpenJob]:
        """The training jobs that this node must feed."""
        loop = asyncio.get_running_loop()

        def waits(network: ControllerShell, reason: str) -> None:
            with suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(network.feed, m.JobBlocked(reason))

        return [
            OpenJob(
                network_id,
                state.graph.name,
                state.graph.vnodes(),
                state.manifest,
                state.term,
                job,
                partial(waits, network),
            )
            for network_id, network in self._networks.items()
            if (job := (state := network.state).job) is not None and state.term
        ]

    def _find(self, network_id: str) -> ControllerShell:
        """Returns a network's controller, or raises a RefusedError that names its orchestrator.

        It says nothing about a network from before this node was in its community.
        """
        if (network := self._networks.get(network_id)) is not None:
            return network
        community_id = self._swarm.policy().community_id
        over = self._former.get((community_id, network_id))
        if over is not None and over.code == CLOSED:
            raise RefusedError(over.reason, code=CLOSED)
        known = self._takeover.known(network_id)
        if known is not None and known.parsed_manifest.community != community_id:
            known = None
        if known is not None and known.closed:
            raise RefusedError(closed_by_owner(known.parsed_manifest.name, known.why), code=CLOSED)
        detail = "this peer does not orchestrate that network"
        if self._draining:
            detail = "this peer has paused or is leaving: its owner can run `p2pnet resume`"
        elif over is not None and over.reason == NOT_IN_USE:
            detail = "that network was not in use, and must first be loaded from disk"
        elif over is not None:
            detail += f" any more: {over.reason}"
        if known is None or known.orchestrator == self._swarm.keypair.peer_id:
            raise RefusedError(detail, code=UNKNOWN_NETWORK)
        raise RefusedError(detail, code=UNKNOWN_NETWORK, epoch=known.term, host=known.orchestrator)


def _known(history: History) -> KnownNetwork:
    known = of_history(history)
    assert known is not None
    return known


@contextmanager
def _refusing() -> Iterator[None]:
    """Converts any P2PNetError to a refusal, so that the caller learns the reason."""
    try:
        yield
    except P2PNetError as error:
        code = error.code if isinstance(error, RefusedError) else 0
        raise RefusedError(str(error) or "timed out", code=code or FAILED) from None
