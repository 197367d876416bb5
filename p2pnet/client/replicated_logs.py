"""Asks the online log replicas about networks that have no orchestrator at present.

When machines come back after a night offline, the first ones know their networks, but none can
continue until a majority of its log's replicas is back. Until then, the replicas report what they
know and which others are missing.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from p2pnet.base.keys import short
from p2pnet.base.tasks import ask_each, call_each
from p2pnet.client.connection import Connection, no_trusted_error
from p2pnet.errors import UnreachableError
from p2pnet.log.history import History
from p2pnet.log.replication.quorum import majority
from p2pnet.log.replication.single_replica import read_from_any
from p2pnet.log.stored_networks import logged_status
from p2pnet.records.keyspace import by_distance, name_key, network_key
from p2pnet.v1 import log_pb2, orchestrator_pb2, records_pb2

QUERIED_MAX = 256  # the maximum number of members that one query asks
NEAREST = 8  # the members closest to a network's name or id replicate its log
SURVEY_TIMEOUT_S = 3.0
NEAREST_TIMEOUT_S = 1.0  # short, because every submission of an unused name waits for these
TRUSTED_TIMEOUT_S = 15.0  # if no trusted node has answered within that


@dataclass(frozen=True, slots=True)
class ReplicatedLog:
    """The log of a network. `sources` are the peers that have it, most complete first."""

    network_id: str
    name: str
    log_replicas: tuple[str, ...]
    sources: tuple[str, ...]
    away: tuple[str, ...]  # the replicas that are offline
    is_paused: bool = False  # no online member hosts or orchestrates at present
    is_closed: bool = False
    details: log_pb2.LogDetails = field(default_factory=log_pb2.LogDetails)  # see `find_logs`

    @property
    def manifest(self) -> records_pb2.Manifest:
        """That of its `details`; empty without them. It is only as reliable as the replica."""
        return records_pb2.Manifest.FromString(self.details.manifest.payload)

    @property
    def waits_for(self) -> tuple[str, ...]:
        """The offline replicas, if the others are not a majority; otherwise empty."""
        here = len(self.log_replicas) - len(self.away)
        return self.away if here < majority(self.log_replicas) else ()

    def explain(self) -> str:
        """Explains why the network cannot continue."""
        if not self.waits_for:
            return "all online nodes are paused: `p2pnet resume` ends a pause"
        missing = majority(self.log_replicas) - (len(self.log_replicas) - len(self.away))
        return (
            f"{missing} more of the {len(self.log_replicas)} replicas of its log must come back "
            f"first: {', '.join(map(short, self.away))}"
        )


async def find_logs(
    connection: Connection, name: str = "", *, closed: bool = False, details: bool = False
) -> dict[str, ReplicatedLog]:
    """Returns the logs that members replicate, by network id, optionally for one name or id.

    With `closed`, those of cancelled networks instead. Only the peers are asked that the policy
    relies on. The `details` save reading the logs; they are empty unless the policy has trusted
    nodes to rely on.

    Raises:
        UnreachableError: trusted nodes are online, but none answers.
    """
    members = await connection.live_member_records()
    alive = {record.peer_id for record in members}
    is_paused = not any(record.capabilities.hosting for record in members)
    policy = await connection.policy()
    callable_ids = (record.peer_id for record in members if record.grpc_targets)
    asked = dict.fromkeys(filter(policy.relies_on, callable_ids))
    if name and not policy.trusted:  # those are few, and all have every log
        info = await connection.info()
        near = [info.peer_id] if info.peer_id in asked else []
        for key in (name_key(name), network_key(name)):
            near += by_distance(key, asked)[:NEAREST]
        asked = dict.fromkeys(near)

    timeout_s = NEAREST_TIMEOUT_S if name else SURVEY_TIMEOUT_S
    request = log_pb2.ListLogsRequest(name=name, wants_details=details and bool(policy.trusted))
    replies = await call_each(connection, [*asked][:QUERIED_MAX], request, timeout_s)
    if policy.trusted and asked and not replies:
        replies = await call_each(connection, asked, request, TRUSTED_TIMEOUT_S)
        if not replies:
            raise no_trusted_error(policy, asked)
    summaries: dict[str, list[tuple[log_pb2.LogSummary, str]]] = {}
    for source, reply in replies.items():
        for log in reply.logs:
            summaries.setdefault(log.network_id, []).append((log, source))
    found: dict[str, ReplicatedLog] = {}
    for network_id, rows in summaries.items():
        rows.sort(key=lambda row: -row[0].next_slot)
        most = rows[0][0]
        if most.closed == closed:
            away = tuple(replica for replica in most.log_replicas if replica not in alive)
            sources = tuple(source for _, source in rows)
            found[network_id] = ReplicatedLog(
                network_id,
                most.name,
                tuple(most.log_replicas),
                sources,
                away,
                is_paused,
                closed,
                most.details,
            )
    return found


async def read_replicated_log(connection: Connection, log: ReplicatedLog) -> History:
    """Reads a log from one replica. Every entry is verified, but later ones may be missing.

    Raises:
        RemoteError: no replica answers with a valid log.
    """
    return await read_from_any(connection, log.network_id, log.sources)


async def read_replicated_logs(
    connection: Connection, logs: Mapping[str, ReplicatedLog]
) -> list[History]:
    """Reads several results of `find_logs`, and omits those that are invalid.

    Without trusted nodes it omits all that cannot be read, since any member can list a log.

    Raises:
        UnreachableError: trusted nodes have listed a log, but do not send it.
    """
    unanswered: list[str] = []

    async def read(network_id: str) -> History:
        try:
            return await read_replicated_log(connection, logs[network_id])
        except UnreachableError:
            unanswered.append(logs[network_id].name)
            raise

    found = await ask_each(logs, read)
    if unanswered and (policy := await connection.policy()).trusted:
        raise UnreachableError(
            f"the trusted nodes of {policy.name} do not send the log of {min(unanswered)}: "
            "try again in a minute"
        )
    return list(found.values())


def status_of(log: ReplicatedLog, history: History) -> orchestrator_pb2.StatusReply:
    """Builds a network's status from its log alone."""
    status = logged_status(history, "waiting", log.explain())
    where = [(vnode, host, False) for vnode, host in history.placement.items()]
    where += [(vnode, host, True) for vnode, them in history.standbys.items() for host in them]
    for vnode, host, standby in where:
        status.locations.add(vnode=vnode, host=host, term=history.term, standby=standby)
    status.waits_for.extend(log.waits_for)
    return status
