"""The orchestrator's gRPC methods that hosts and clients call for one network."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import suppress
from functools import partial

from google.protobuf.message import DecodeError

from p2pnet.base.keys import peer_id_of
from p2pnet.base.tasks import cancel_all, wait_until_set
from p2pnet.errors import RefusedError, RemoteError, UnreachableError
from p2pnet.graph.compiler import from_json
from p2pnet.hops.peers import Peers
from p2pnet.hops.refusals import BAD_REQUEST, BUSY, NO_ACCESS, NOT_GRANTED, STALE_TERM, refused_as
from p2pnet.hops.timings import TRAIN_TIMEOUT_S
from p2pnet.log.history import History, check_entry
from p2pnet.log.jobs import open_job, void_job
from p2pnet.log.new_entries import new_access_entry, new_closing
from p2pnet.log.permissions import FEED, Permissions
from p2pnet.log.timings import APPEND_WAIT_S, COMMIT_WAIT_S
from p2pnet.net.rpc.methods import Caller, Method, refusal_for, served
from p2pnet.orchestrator import controller_events as m
from p2pnet.orchestrator.controller_shell import ControllerShell
from p2pnet.orchestrator.controller_state import ControllerState
from p2pnet.orchestrator.displacement import Displacement
from p2pnet.orchestrator.stored_networks import USED_S, WRITTEN_S, Authorize, StoredNetworks
from p2pnet.records.access import EXPORT, INFER, TRAIN
from p2pnet.v1 import common_pb2, log_pb2
from p2pnet.v1 import orchestrator_pb2 as pb

RESOLVE_TIMEOUT_S = 8.0  # enough to displace a model that has just been used


class NetworkCalls:
    """Handles calls for the networks that this node orchestrates.

    `find` returns a network by id, and raises RefusedError if this node does not orchestrate it.
    """

    def __init__(
        self,
        swarm: Peers,
        find: Callable[[str], ControllerShell],
        stored: StoredNetworks,
        displacement: Displacement,
    ) -> None:
        self._swarm = swarm
        self._find = find
        self._stored = stored
        self._displacement = displacement

    def methods(self) -> dict[str, Method]:
        """The methods by name."""
        return {
            **served(self._train, timeout_s=TRAIN_TIMEOUT_S),
            **served(
                self._status, self._resolve, self._report, self._commit, self._cancel,
                self._access, self._job,
            ),
        }  # fmt: skip

    async def _use(
        self,
        network_id: str,
        authorize: Authorize,
        keep_s: float = WRITTEN_S,
        *,
        is_rationed: bool = False,
    ) -> ControllerShell:
        """Like `find`, but takes a stored network over; see `StoredNetworks.use`."""
        with refused_as(BUSY, UnreachableError, prefix="the network cannot be loaded"):
            await self._stored.use(network_id, keep_s, authorize, is_rationed=is_rationed)
        return self._find(network_id)

    async def _use_log(self, network_id: str, authorize: Authorize) -> ControllerShell:
        """Like `_use`, for a signed statement. Logging it takes a claim, and that takes hosts."""
        was_stored = network_id in self._stored
        network = await self._use(network_id, authorize)
        lacks_claim = network.state.displaced and not network.state.logs_statements
        if lacks_claim:
            await asyncio.to_thread(authorize, network.state.history.copy())
        if lacks_claim or (was_stored and not self._has_last_claim(network.state)):
            self._displacement.want(network, by_governor=True)
        return network

    def _has_last_claim(self, state: ControllerState) -> bool:
        return state.history.orchestrator == self._swarm.keypair.peer_id

    async def _use_for(self, action: str, network_id: str, caller: Caller) -> ControllerShell:
        """Like `_use`, for a caller that needs the network's hosts, and has no signed statement."""

        def authorize(log: History) -> None:
            _permissions_of(log).authorize(caller, action)

        is_governor = any(each in self._swarm.policy().governors for each in caller.peer_ids)
        was_stored, displacement = network_id in self._stored, self._displacement
        network = await self._use(network_id, authorize, USED_S, is_rationed=not is_governor)
        if (state := network.state).displaced:
            state.permissions.authorize(caller, action)
            if not (
                is_governor or displacement.is_current(state) or displacement.is_wanted(network)
            ):
                self._stored.count_member_load()
        if was_stored or state.displaced:
            displacement.want(network, by_governor=is_governor)
        return network

    async def _status(self, request: pb.StatusRequest, caller: Caller) -> pb.StatusReply:
        if (stored := self._stored.status(request.network_id)) is not None:
            return pb.StatusReply(network_id=request.network_id) if request.traffic_only else stored
        network = self._find(request.network_id)
        if request.assignee:
            return pb.StatusReply(is_assigned=network.core.training.is_assigned(request.assignee))
        if request.timeline_only:
            timeline = network.core.training.timeline(self._swarm.now())
            if timeline is not None and not request.with_spans:
                timeline.ClearField("spans")
            return pb.StatusReply(network_id=request.network_id, timeline=timeline)
        traffic = network.core.traffic(self._swarm.now())
        if request.traffic_only:
            return pb.StatusReply(network_id=request.network_id, traffic=traffic)
        status = network.core.status()
        status.traffic.extend(traffic)
        return status

    async def _resolve(self, request: pb.ResolveRequest, caller: Caller) -> pb.ResolveReply:
        network = await self._use_for(INFER, request.network_id, caller)
        await wait_until_set(network.settled, RESOLVE_TIMEOUT_S)
        if not network.settled.is_set():  # its log has only the former hosts
            state = network.state
            why = f"{state.state}: {state.detail}" if state.detail else "being loaded"
            raise RefusedError(f"{state.graph.name} is {why}", code=BUSY)
        rows, wanted = network.state.locations(), request.vnodes
        return pb.ResolveReply(locations=[row for row in rows if not wanted or row.vnode in wanted])

    async def _report(self, request: pb.ReportRequest, caller: Caller) -> pb.ReportReply:
        network = self._find(request.id.network_id)
        state = network.state
        known = state.computes(caller.peer_id, [request.vnode])
        if not known or request.id.term < state.term:
            # The caller has lost the VNode meanwhile, or never had it.
            raise RefusedError(
                "that VNode has another host or a newer term", code=STALE_TERM, epoch=state.term
            )
        network.feed(m.ReportArrived(caller.peer_id, request, request.ByteSize()))
        return pb.ReportReply()

    async def _commit(self, request: pb.CommitRequest, caller: Caller) -> pb.CommitReply:
        with refused_as(BUSY, UnreachableError):
            log = await self._stored.newest_log(request.network_id)
        if log is not None and log.commit is not None:  # a stored network has nothing to commit
            (await asyncio.to_thread(_permissions_of, log)).authorize(caller, EXPORT)
            return pb.CommitReply(step=log.commit.step, states=log.states)
        if log is None and _is_on_disk(state := self._find(request.network_id).state):
            state.permissions.authorize(caller, EXPORT)
            return pb.CommitReply(step=state.committed_step, states=state.states)
        network = await self._use_for(EXPORT, request.network_id, caller)
        state = network.state
        state.permissions.authorize(caller, EXPORT)
        await network.ask(m.SnapshotRequested, COMMIT_WAIT_S)
        return pb.CommitReply(step=state.committed_step, states=state.states)

    async def _cancel(self, request: pb.CancelRequest, caller: Caller) -> pb.CancelReply:
        def authorize(log: History) -> None:
            with refused_as(NOT_GRANTED, RemoteError):
                check_entry(new_closing(log, self._swarm.keypair, request.cancellation), log)

        network_id = _network_id_in(log_pb2.Cancellation, request.cancellation)
        network = await self._use(network_id, authorize=authorize)
        cancel = partial(m.CancelRequested, cancellation=request.cancellation)
        await network.ask(cancel, APPEND_WAIT_S)
        return pb.CancelReply()

    async def _access(self, request: pb.AccessRequest, caller: Caller) -> pb.AccessReply:
        def authorize(log: History) -> None:
            if not log.contains(request.terms):
                with refused_as(BAD_REQUEST, RemoteError):
                    check_entry(new_access_entry(log, self._swarm.keypair, request.terms), log)

        network_id = _network_id_in(log_pb2.AccessTerms, request.terms)
        if self._stored.has_logged(network_id, request.terms):  # anybody can copy them from there
            return pb.AccessReply()
        network = await self._use_log(network_id, authorize)
        statement = partial(m.StatementRequested, what="access", signed=request.terms)
        await network.ask(statement, APPEND_WAIT_S)
        return pb.AccessReply()

    async def _job(self, request: pb.JobRequest, caller: Caller) -> pb.JobReply:
        key = request.terms.public_key
        # The log is public, and a start or a score would be valid again later.
        if len(key) != 32 or (signer := peer_id_of(key)) not in caller.peer_ids:
            raise RefusedError("only its signer may send a job statement", code=NO_ACCESS)
        authorize = partial(self._authorize_job, request.terms, caller)
        network_id = _network_id_in(log_pb2.JobTerms, request.terms)
        network = await self._use_log(network_id, authorize)
        may_train = False
        with suppress(RefusedError):  # the controller then checks the signer itself
            network.state.permissions.authorize(caller, TRAIN)
            may_train = True
        statement = partial(
            m.StatementRequested,
            what="job",
            signed=request.terms,
            may_train=may_train,
            by_governor=signer in self._swarm.policy().governors_of(network.state.access),
        )
        await network.ask(statement, APPEND_WAIT_S)
        return pb.JobReply()

    def _authorize_job(self, signed: common_pb2.Signed, caller: Caller, log: History) -> None:
        """Raises RefusedError if the controller of a stored network would refuse the signer."""
        assert log.parsed_manifest is not None
        network_id, owner = log.network_id, log.parsed_manifest.owner
        with refused_as(BAD_REQUEST, RemoteError):
            signer, terms = open_job(signed, network_id)
            if terms.HasField("begin") or terms.HasField("run"):
                _permissions_of(log).authorize(caller, TRAIN)
            elif signer not in self._swarm.policy().governors and not log.contains(signed):
                step = 0 if log.commit is None else log.commit.step
                if why := void_job(signed, log.job, step, network_id, [peer_id_of(owner)]):
                    raise RefusedError(why)

    # Training

    async def _train(
        self, commands: AsyncIterator[pb.TrainCommand], caller: Caller
    ) -> AsyncGenerator[pb.TrainEvent, None]:
        first = await anext(commands, None)
        if first is None:
            return
        try:
            network = await self._use_for(FEED, first.begin.network_id, caller)
            allowed = self._check_feeder(network, first.begin, caller)
        except RefusedError as error:
            yield pb.TrainEvent(refused=refusal_for(error))
            return
        feeder, events = network.connect_feeder(caller.peer_id, allowed, first.begin)

        async def listen() -> None:
            async for command in commands:
                network.feed(m.FeederCommand(feeder, command))

        listener = asyncio.ensure_future(listen())
        try:
            while True:
                event = await events.get()
                yield event
                if event.HasField("done") or event.HasField("refused"):
                    return
        finally:
            # Do this before any await, because a client's disconnect cancels this call.
            network.disconnect_feeder(feeder)
            await cancel_all([listener])

    def _check_feeder(self, network: ControllerShell, begin: pb.TrainBegin, caller: Caller) -> str:
        """Returns the peer id under which the caller may feed now; otherwise raises RefusedError.

        Jobs are fed only by this node.
        """
        state, name = network.state, network.state.graph.name
        if begin.for_job:
            if state.job is None or self._swarm.keypair.peer_id not in caller.peer_ids:
                raise RefusedError(f"{name} has no running job", code=NO_ACCESS)
            if why := state.dataset_refusal:  # the job started before the charter changed
                raise RefusedError(why, code=BAD_REQUEST)
            return caller.peer_ids[-1]
        if state.job is not None:
            raise RefusedError(
                f"a job is training {name}: wait until it is done, or end it with `p2pnet stop`",
                code=BUSY,
            )
        allowed = state.permissions.authorize(caller, FEED)
        if why := network.core.training.why_no_feeder():
            raise RefusedError(why, code=NO_ACCESS)
        return allowed


def _permissions_of(log: History) -> Permissions:
    """The permissions of a stored network. This parses its graph, so call it in a thread."""
    assert log.genesis is not None
    assert log.parsed_manifest is not None
    graph = from_json(log.genesis.graph)
    return Permissions.of(log.network_id, log.parsed_manifest.owner, graph).updated(log.access)


def _is_on_disk(state: ControllerState) -> bool:
    """Whether a network is displaced, and need not be loaded for a commit."""
    history = state.history
    return state.displaced and history.commit is not None and history.revert_to is None


def _network_id_in(
    kind: type[log_pb2.Cancellation | log_pb2.AccessTerms | log_pb2.JobTerms],
    signed: common_pb2.Signed,
) -> str:
    """The network id in a signed statement; "" if it cannot be parsed."""
    try:
        return kind.FromString(signed.payload).network_id
    except DecodeError:
        return ""
