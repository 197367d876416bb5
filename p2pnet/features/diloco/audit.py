"""Repeats on this machine what peers have trained apart, and names the first wrong update.

A commit's journal has what each peer has signed about its part of the round, and the log has how
that began: so it can be repeated as long as somebody has the states of the commit before.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import closing
from itertools import pairwise

from p2pnet.base.keys import sha256, short
from p2pnet.client import datasets
from p2pnet.client.inspection.explain import entries_of
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.errors import NotFoundError
from p2pnet.features.diloco import outer_step, rounds
from p2pnet.features.diloco.inner_loop import Start, TrainsAlone
from p2pnet.features.diloco.shard_data import SHARD_BYTES_MAX, Data, select_shard
from p2pnet.features.verification.audit import (
    Audit,
    Commit,
    commits_between,
    difference,
    first_states,
    states_of,
)
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.log.history import History
from p2pnet.log.jobs import TrainingTerms
from p2pnet.v1 import orchestrator_pb2, pnode_pb2
from p2pnet.vnode.executor import ComputeThread

OTHER_DATA = "no update follows from this data, so it was trained with something else"

# What a round can begin with (`rounds.base_in`), with its terms and the id of its dataset.
Starts = Mapping[bytes, tuple[TrainingTerms, str]]


async def audit_rounds(
    session: Session,
    network: NetworkInfo,
    graph: CompiledGraph,
    data: Data,
    commits: tuple[int, int] | None = None,
) -> Audit:
    """Repeats the rounds between two commits, the last two by default.

    Raises:
        UsageError: the network has no such commits.
        NotFoundError, UnreachableError: nobody has the states of the first one any more.
    """
    known, starts = await _read(session, network)
    stretch = commits_between(network.name, known, commits)
    states = await first_states(session, network, stretch[0])
    unlike: dict[str, None] = {}
    with closing(ComputeThread()) as compute:
        await compute.know_rounding()
        alone = TrainsAlone(compute)
        for before, commit in pairwise(stretch):
            steps, known_starts = (before.step + 1, commit.step), starts[before.step]
            units = await _units(session, network, known_starts, commit)
            made: dict[str, tuple[int, bytes]] = {}
            for peer, unit in units.items():
                if unit.fingerprint != compute.fingerprint:
                    unlike[peer] = None
                    continue
                terms, dataset = known_starts[unit.base]
                begin = Start(graph, before.step, states, terms)
                mine = await _shard(session, graph, dataset, data, peer)
                update, _ = await alone.train(begin, peer, mine, unit.steps, unit.samples)
                made[peer] = unit.samples * unit.steps, update
            wrong = [it for it in made if sha256(made[it][1]) != units[it].update.digest]
            if wrong:
                host, why = ("", OTHER_DATA) if len(wrong) == len(made) else (wrong[0], "")
                return Audit(before.step, commit.step, {}, steps, host=host, why=why)
            if len(made) < len(units):  # so the states can't be made here
                if commit is not stretch[-1]:
                    states = await first_states(session, network, commit)
                continue
            after, _ = outer_step.fold(graph, states, made, commit.step)
            if other := [it for it in after if sha256(after[it]) != commit.states[it].digest]:
                theirs = await states_of(session, network, commit, other)
                apart = {it: difference(after[it], theirs[it]) for it in other}
                why = "all updates are right, but what was made of them is not"
                return Audit(before.step, commit.step, apart, steps, why=why)
            states = {**states, **after}
    why = f"{' and '.join(map(short, unlike))} round differently than this machine"
    first, last = stretch[0].step, stretch[-1].step
    return Audit(first, last, {}, is_clear=not unlike, why=why if unlike else "")


async def _read(session: Session, network: NetworkInfo) -> tuple[list[Commit], dict[int, Starts]]:
    """The commits that count, the earliest first, and how rounds after them can have begun."""
    commits: list[Commit] = []
    starts: dict[int, dict[bytes, tuple[TrainingTerms, str]]] = {}
    history = History(network.network_id)
    for signed in await entries_of(session, network):
        history.add(signed)
        if (last := history.commit) is None:
            continue
        step = int(last.step)
        if not commits or commits[-1].log != last:
            commits = [it for it in commits if it.step < step]
            commits.append(Commit(step, last.states, log=last))
            starts[step] = {}
        if history.job is not None:
            begun = history.terms, history.job.begin.dataset
            starts[step][rounds.base_in(history, last)] = begun
    return commits, dict(starts)


async def _units(
    session: Session, network: NetworkInfo, starts: Starts, commit: Commit
) -> dict[str, pnode_pb2.Unit]:
    """What peers have signed that they trained for a commit.

    Raises:
        UnreachableError, NotFoundError: nobody has that any more.
        ForgedError, MalformedError: it is of something else.
    """
    if not commit.log.HasField("journal"):
        raise NotFoundError(f"the log does not name what peers have trained for step {commit.step}")
    signed = await session.fetch(commit.log.journal, network.state_url)
    journal = orchestrator_pb2.StepJournal.FromString(signed)
    return dict(rounds.open_unit(it, network.network_id, starts) for it in journal.units)


async def _shard(
    session: Session, graph: CompiledGraph, dataset_id: str, data: Data, peer: str
) -> Data:
    """What a peer has trained on, if these are all samples and targets."""
    if sum(array.nbytes for array in data) <= SHARD_BYTES_MAX:
        return data
    dataset, _ = await datasets.existing(session, dataset_id)
    return select_shard(graph, dataset, peer, data)
