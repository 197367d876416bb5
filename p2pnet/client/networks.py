"""Finds networks, and calls their orchestrators.

Orchestrators may change at any time: a call to one that is gone is retried with its successor, for
a while. Records in the DHT name the last known one; peers know the present one.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from p2pnet.base.clock import wall_ms
from p2pnet.base.core import keep_latest
from p2pnet.base.keys import KeyPair, sha256, short
from p2pnet.client.connection import Connection, Patience, ReplyT, raise_refusal
from p2pnet.client.replicated_logs import KeptLog, kept_logs, read_kept_log, status_of
from p2pnet.client.signed_lists import released
from p2pnet.client.training.orchestrator_link import is_another
from p2pnet.errors import (
    ForgedError,
    NotFoundError,
    P2PNetError,
    RefusedError,
    RemoteError,
    UnreachableError,
    UsageError,
)
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.hops.refusals import REASON_CHARS_MAX
from p2pnet.log.entries import access_in
from p2pnet.log.governed import governed, why_not_closed
from p2pnet.log.history import History
from p2pnet.log.new_entries import new_access, new_cancellation
from p2pnet.records.access import Access
from p2pnet.records.manifest import grants, open_manifest
from p2pnet.v1 import Asks, common_pb2, control_pb2, log_pb2, orchestrator_pb2, records_pb2

logger = logging.getLogger(__name__)

ASK_TIMEOUT_S = 10.0
ASK_LIMIT_S = 60.0  # for an answer from any orchestrator
LEASE_TIMEOUT_S = 3.0
CANCEL_TIMEOUT_S = 45.0
HOSTS_ASKED = 8
NETWORKS_MAX = 256

_CLOSED = common_pb2.REFUSAL_CODE_CLOSED
_HINDERED = ("waiting", "uncommitted")  # states of a network, perhaps because of its log


@dataclass(frozen=True, slots=True)
class NetworkInfo:
    """A network, from its newest record in the DHT.

    If it was found by a charter, `charter` is the name for that, ID or ID@STEP, and `release` what
    the governors have signed.
    """

    network_id: str
    name: str
    orchestrator: str
    vnodes: tuple[str, ...]
    term: int
    state_url: str
    log_replicas: tuple[str, ...] = ()
    manifest: common_pb2.Signed | None = None
    charter: str = ""
    release: records_pb2.Release | None = None

    def check_has(self, *vnodes: str) -> None:
        """Raises NotFoundError if one of these VNodes is not its own."""
        for unknown in (it for it in vnodes if it not in self.vnodes):
            raise NotFoundError(
                f"network {self.name} has no VNode {unknown!r}: it has {', '.join(self.vnodes)}"
            )


class Networks(Connection):
    """Finds networks, and calls their orchestrators."""

    def __init__(
        self, socket: Path, keys: Sequence[KeyPair] = (), tickets: Sequence[bytes] = ()
    ) -> None:
        super().__init__(socket, keys, tickets)
        self._located: dict[str, NetworkInfo] = {}  # by network id, at most NETWORKS_MAX

    # Orchestrators

    async def find(self, name: str) -> NetworkInfo:
        """The network with that name or id, or that a charter has released: ID or ID@STEP.

        Raises:
            NotFoundError: there is none.
            UsageError: several have that name.
        """
        found = await self.look_up(name)
        if found is None and (release := await released(self, name)):
            found = await self.look_up(release.network_id)
            if found is not None:
                found = replace(found, charter=name, release=release)
        if found is None:
            # The DHT has names as keys, so that only these can be looked up.
            for near in dict.fromkeys((name.strip(), name.lower(), name.capitalize())):
                if near != name and await self._records(near):
                    raise NotFoundError(
                        f"there is no network {name!r} in this swarm, but one named {near!r}"
                    )
            raise NotFoundError(
                f"there is no network {name!r} in this swarm: check the name, or submit one with "
                "`p2pnet submit SPEC`"
            )
        return found

    async def look_up(self, name: str) -> NetworkInfo | None:
        """As `find`, or None if there is none.

        If nobody runs it at present, this is what the keepers of its log know.
        """
        found: dict[str, NetworkInfo] = {}
        for info in await self._records(name):
            known = found.get(info.network_id)
            if known is None or known.term < info.term:
                found[info.network_id] = info
        for log in () if found else (await kept_logs(self, name)).values():
            with suppress(RemoteError):
                found[log.network_id] = _info_of(log, await read_kept_log(self, log))
        if len(found) > 1:
            ids = ", ".join(sorted(found))
            raise UsageError(
                f"several networks are named {name!r}: use an id instead, one of {ids}"
            )
        return next(iter(found.values()), None)

    def newest(self, network: NetworkInfo) -> NetworkInfo:
        """The network as it was last located, if that is newer than `network`."""
        located = self._located.get(network.network_id, network)
        return located if located.term > network.term else network

    async def locate(self, network: NetworkInfo) -> NetworkInfo:
        """The network with its present orchestrator.

        Asks the peers that records name, the keepers of the log, and the peers that these name. If
        none of them orchestrates the network, returns its newest record.

        Raises:
            RefusedError: its owner has closed it (code CLOSED).
            RemoteError: no peer answers.
        """
        try:
            records = [network, *await self._records(network.network_id)]
        except P2PNetError as error:
            logger.info("no record of network %s: %s", network.name, error)
            records = [network]
        newest = max(records, key=lambda info: info.term)
        asked: dict[str, None] = {}
        names = [info.orchestrator for info in records] + [
            *newest.log_replicas,
            *network.log_replicas,
        ]
        if not newest.log_replicas:
            names += await self._some_hosts(newest)
        leases: list[tuple[int, str]] = []
        closed: list[RefusedError] = []
        for _ in range(2):  # the second time ask the peers that the first ones named
            peers = [peer for peer in dict.fromkeys(names) if peer not in asked]
            asked |= dict.fromkeys(peers)
            names = []
            for peer, lease in zip(
                peers,
                await asyncio.gather(*(self._lease(peer, newest) for peer in peers)),
                strict=True,
            ):
                if lease is None:
                    continue
                if not lease.HasField("refusal"):
                    leases.append((lease.epoch, peer))
                elif lease.refusal.code == _CLOSED:
                    closed.append(RefusedError(lease.refusal.detail, code=_CLOSED))
                elif lease.refusal.host:
                    names.append(lease.refusal.host)
        if leases:
            term, peer = max(leases)
            found = replace(newest, orchestrator=peer, term=term)
            keep_latest(self._located, network.network_id, found, NETWORKS_MAX)
            return found
        # A single peer may lie, so if several were asked, two must agree.
        if len(closed) > 1 or (closed and len(asked) == 1):
            raise closed[0]
        return newest

    async def ask(
        self, network: NetworkInfo, request: Asks[ReplyT], *, timeout_s: float = ASK_TIMEOUT_S
    ) -> ReplyT:
        """Calls the network's orchestrator; looks for it while there is none.

        Raises:
            UsageError: the owner has closed the network.
            RefusedError: the orchestrator refused.
            UnreachableError: no orchestrator was found in time.
        """
        patience = Patience(f"the orchestrator of {network.name}", ASK_LIMIT_S)
        network = self.newest(network)
        while True:
            problem: P2PNetError
            try:
                reply = await self.call(network.orchestrator, request, timeout_s=timeout_s)
                raise_refusal(reply)
                return reply
            except RefusedError as error:
                if error.code == _CLOSED:
                    raise UsageError(str(error)) from None
                if not is_another(error.code):
                    raise
                problem = error
            except UnreachableError as error:
                problem = error
            await patience.wait(problem)
            try:
                network = await self.locate(network)
            except RefusedError as error:
                raise UsageError(str(error)) from None

    async def _records(self, name: str) -> list[NetworkInfo]:
        """All authors' records of networks with that name or id."""
        reply = await self.ask_node(control_pb2.FindNetworkRequest(name=name))
        infos = []
        for signed in reply.records:
            record = records_pb2.Record.FromString(signed.payload)
            network = records_pb2.NetworkRecord.FromString(record.body)
            infos.append(
                NetworkInfo(
                    network.network_id,
                    network.name,
                    network.orchestrator,
                    tuple(network.vnodes),
                    network.epoch,
                    network.state_url,
                    tuple(network.keepers),
                    network.manifest,
                )
            )
        return infos

    async def _lease(
        self, peer_id: str, network: NetworkInfo
    ) -> orchestrator_pb2.LeaseReply | None:
        """Asks a peer whether it orchestrates a network; None: no answer, or it is not allowed."""
        try:
            reply = await self.call(
                peer_id,
                orchestrator_pb2.LeaseRequest(network_id=network.network_id),
                timeout_s=LEASE_TIMEOUT_S,
            )
            may = network.manifest is None or grants(open_manifest(network.manifest), peer_id)
        except RemoteError as error:
            logger.info(
                "peer %s did not say who orchestrates %s: %s", short(peer_id), network.name, error
            )
            return None
        return reply if may or reply.HasField("refusal") else None

    async def _some_hosts(self, network: NetworkInfo) -> list[str]:
        try:
            rows = await self.where_is(network, network.vnodes[:HOSTS_ASKED])
        except P2PNetError:
            return []
        return [row.peer_id for row in rows]

    # Networks

    async def where_is(
        self, network: NetworkInfo, vnodes: Sequence[str] = ()
    ) -> Sequence[control_pb2.WhereIsRow]:
        """Looks up VNodes' hosts in the DHT; raises NotFoundError for an unknown VNode."""
        network.check_has(*vnodes)
        request = control_pb2.WhereIsRequest(
            network_id=network.network_id, vnodes=vnodes or network.vnodes
        )
        reply = await self.ask_node(request)
        return list(reply.rows)

    async def who_serves(self, network: NetworkInfo) -> Sequence[str]:
        """The live peers that answer for the whole network, by their adverts."""
        request = control_pb2.WhereIsRequest(network_id=network.network_id)
        reply = await self.ask_node(request)
        return list(reply.serving)

    async def status(self, network: NetworkInfo) -> orchestrator_pb2.StatusReply:
        """The network's status from its orchestrator, or the log if that waits for its keepers.

        Raises the same errors as `ask`, and ForgedError if its graph is not the owner's.
        """
        reply = await self._status(network)
        if network.manifest is not None:
            signed = records_pb2.Manifest.FromString(network.manifest.payload).spec_digest
            if sha256(reply.graph) != signed:
                raise ForgedError(
                    f"the orchestrator of {network.name} shows another graph than its owner signed"
                )
        return reply

    async def _status(self, network: NetworkInfo) -> orchestrator_pb2.StatusReply:
        request = orchestrator_pb2.StatusRequest(network_id=network.network_id)
        peer_id, reply = self.newest(network).orchestrator, None
        with suppress(RemoteError):
            reply = await self.call(peer_id, request, timeout_s=ASK_TIMEOUT_S)
            raise_refusal(reply)
            if reply.state not in _HINDERED:
                return reply
        log = (await kept_logs(self, network.network_id)).get(network.network_id)
        if log is not None and log.waits_for:
            if reply is None or reply.HasField("refusal"):
                with suppress(RemoteError):
                    return status_of(log, await read_kept_log(self, log))
            else:
                reply.waits_for.extend(log.waits_for)
        if reply is not None and not reply.HasField("refusal"):
            return reply
        return await self.ask(network, request)

    async def change_access(
        self,
        network: NetworkInfo,
        owner: KeyPair,
        given: Mapping[str, object],
        *,
        pardoned: Sequence[str] = (),
        revert_to: int = 0,
        revoked: str = "",
    ) -> Access:
        """Changes who may use a network, signed by its owner; returns the terms from now on.

        Args:
            given: as `access` in a spec; uses that it does not name stay as they are.
            pardoned: hosts that have lied, and may get VNodes again.
            revert_to: the step of an earlier commit, to return to it.
            revoked: a peer whose tickets count no longer.

        Raises:
            SpecError: the terms are invalid.
            UsageError: `owner` is not its owner, or it is closed.
            RemoteError: there is no orchestrator, or the log cannot be written.
        """
        status = await self.status(network)
        access = access_of(status, CompiledGraph.from_json(status.graph)).changed(given)
        by = governed(status.access) if status.HasField("access") else None
        if by is not None and given:
            raise UsageError(
                f"the governors of {by.newest.name} say who may use {network.name}: ask them with "
                "`p2pnet propose`"
            )
        if revoked:
            access = access.without_tickets(revoked, wall_ms())
        if given or pardoned or revert_to or revoked:
            check_owner(network, owner, "change who may use it" if given else "do that")
            # Later than the last terms, whatever this machine's clock says.
            before = log_pb2.AccessTerms.FromString(status.access.payload).issued_at_ms
            at_ms = max(wall_ms(), before + 1)
            lists = () if by is None else by.lists
            terms = new_access(
                owner, network.network_id, access, at_ms, pardoned, revert_to, lists
            )  # fmt: skip
            await self.write_access(network, terms)
        return access

    async def write_access(self, network: NetworkInfo, terms: common_pb2.Signed) -> None:
        """Has signed terms for users written into a network's log; raises as `ask`."""
        request = orchestrator_pb2.AccessRequest(terms=terms)
        await self.ask(network, request, timeout_s=CANCEL_TIMEOUT_S)

    async def cancel(self, network: NetworkInfo, owner: KeyPair, reason: str = "") -> None:
        """Cancels a network permanently, signed by its owner.

        Raises:
            UsageError: `owner` is not its owner, it is closed already, or the reason is too long.
            RemoteError: there is no orchestrator, or the log cannot be written.
        """
        if len(reason) > REASON_CHARS_MAX:
            raise UsageError(f"the reason is too long: use at most {REASON_CHARS_MAX} characters")
        check_owner(network, owner, "cancel it")
        status = await self.status(network)
        if status.HasField("access") and (why := why_not_closed(status.access, network.network_id)):
            raise UsageError(f"{network.name} cannot be cancelled: {why}")
        request = orchestrator_pb2.CancelRequest(
            cancellation=new_cancellation(owner, network.network_id, reason, wall_ms())
        )
        await self.ask(network, request, timeout_s=CANCEL_TIMEOUT_S)


def check_owner(network: NetworkInfo, owner: KeyPair, what: str) -> None:
    """Raises UsageError, with `what` only the owner can do, if somebody else has this key."""
    manifest = network.manifest
    if manifest is not None and manifest.public_key != owner.public_key:
        raise UsageError(
            f"{network.name} was submitted with another key than the one in this data directory, "
            f"and only its owner can {what}: use the --data-dir that it was submitted from"
        )


def _info_of(log: KeptLog, history: History) -> NetworkInfo:
    """A network as its log describes it."""
    charter = history.charter
    return NetworkInfo(
        log.network_id,
        log.name,
        history.orchestrator,
        tuple(history.placement),
        history.term,
        "" if charter is None else charter.state_url,
        log.log_replicas,
        history.manifest,
    )


def access_of(status: orchestrator_pb2.StatusReply, graph: CompiledGraph) -> Access:
    """Who may use a network, by its orchestrator."""
    if not status.HasField("access"):
        return graph.access
    return access_in(status.access)
