"""What the keepers of logs that are here know of networks that nobody runs at present.

After a night the first machines know their networks, but none of them can go on before a majority
of the log's keepers is back. Until then they say what they know, and whom they wait for.
"""

from __future__ import annotations

from dataclasses import dataclass

from p2pnet.base.keys import short
from p2pnet.base.tasks import ask_each
from p2pnet.client.connection import Connection
from p2pnet.log.history import History
from p2pnet.log.replication.quorum import majority
from p2pnet.log.replication.single_replica import read_from_any
from p2pnet.records.keyspace import by_distance, name_key, network_key
from p2pnet.v1 import control_pb2, log_pb2, orchestrator_pb2, pnode_pb2

ASKED_MAX = 256  # members
NEAREST = 8  # those whose ids are closest to a network's name or id keep its log
TIMEOUT_S = 3.0
NEAREST_TIMEOUT_S = 1.0  # whoever submits a network waits for these if the name is free


@dataclass(frozen=True, slots=True)
class KeptLog:
    """The log of a network that is not closed. `tellers`: who knows it, most of it first."""

    network_id: str
    name: str
    log_replicas: tuple[str, ...]
    tellers: tuple[str, ...]
    away: tuple[str, ...]  # the keepers that are not here

    @property
    def waits_for(self) -> tuple[str, ...]:
        """The keepers that are away, if the others are too few to go on."""
        here = len(self.log_replicas) - len(self.away)
        return self.away if here < majority(self.log_replicas) else ()

    def sentence(self) -> str:
        """Why nobody can go on with it."""
        missing = majority(self.log_replicas) - (len(self.log_replicas) - len(self.away))
        return (
            f"{missing} more of the {len(self.log_replicas)} replicas of its log must come back "
            f"first: {', '.join(map(short, self.away))}"
        )


async def kept_logs(connection: Connection, name: str = "") -> dict[str, KeptLog]:
    """The logs that members keep, by network id; `name`: only of networks with that name or id."""
    member_records = await connection.live_member_records()
    alive = {member_record.peer_id for member_record in member_records}
    asked = dict.fromkeys(
        member_record.peer_id for member_record in member_records if member_record.grpc_targets
    )
    if name:
        info = await connection.ask_node(control_pb2.InfoRequest())
        near = [info.peer_id] if info.peer_id in asked else []
        for key in (name_key(name), network_key(name)):
            near += by_distance(key, asked)[:NEAREST]
        asked = dict.fromkeys(near)

    timeout_s = NEAREST_TIMEOUT_S if name else TIMEOUT_S

    async def ask(peer_id: str) -> log_pb2.ListLogsReply:
        request = log_pb2.ListLogsRequest(name=name)
        return await connection.call(peer_id, request, timeout_s=timeout_s)

    told: dict[str, list[tuple[log_pb2.LogSummary, str]]] = {}
    for teller, reply in (await ask_each([*asked][:ASKED_MAX], ask)).items():
        for log in reply.logs:
            told.setdefault(log.network_id, []).append((log, teller))
    found: dict[str, KeptLog] = {}
    for network_id, rows in told.items():
        rows.sort(key=lambda row: -row[0].next_slot)
        most = rows[0][0]
        if not most.closed:
            away = tuple(log_replica for log_replica in most.keepers if log_replica not in alive)
            tellers = tuple(teller for _, teller in rows)
            found[network_id] = KeptLog(network_id, most.name, tuple(most.keepers), tellers, away)
    return found


async def read_kept_log(connection: Connection, log: KeptLog) -> History:
    """What the keepers know of a log: each entry is proved, but there may be later ones.

    Raises:
        RemoteError: none of them answers, or they lie.
    """
    return await read_from_any(connection, log.network_id, log.tellers)


def status_of(log: KeptLog, history: History) -> orchestrator_pb2.StatusReply:
    """A network's status as far as its log says it."""
    genesis, commit, job = history.genesis, history.commit, history.job
    assert genesis is not None
    step = 0 if commit is None else int(commit.step)
    where = [(vnode, host, False) for vnode, host in history.placement.items()]
    where += [(vnode, host, True) for vnode, them in history.standbys.items() for host in them]
    return orchestrator_pb2.StatusReply(
        network_id=log.network_id,
        name=log.name,
        state="waiting",
        detail=log.sentence(),
        epoch=history.term,
        step=step,
        committed_step=step,
        orchestrator=history.orchestrator,
        locations=[
            pnode_pb2.Location(vnode=vnode, host=host, epoch=history.term, standby=standby)
            for vnode, host, standby in where
        ],
        states=None if commit is None else commit.states,
        graph=genesis.graph,
        access=history.access,
        job=None
        if job is None
        else orchestrator_pb2.JobStatus(
            begin=job.signed, end=job.end, scores=job.scores, kept=[int(it.step) for it in job.kept]
        ),
        waits_for=log.waits_for,
    )
