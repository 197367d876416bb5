"""Finds the commit to export, for its owner also while the network cannot run.

The owner's node learns the log and stores the states of each commit (`Manifest.owner_node`). A
single copy of a log proves its entries, so this needs neither a quorum nor an orchestrator. It does
not prove that there are no later ones.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

from p2pnet.base.keys import KeyPair
from p2pnet.client.release_checks import committed, with_weights
from p2pnet.client.replicated_logs import find_logs
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.errors import RemoteError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.log.frozen import States
from p2pnet.log.history import History
from p2pnet.log.replication.single_replica import read_from_any
from p2pnet.storage.patches import probe
from p2pnet.v1.common_pb2 import BlobRef

logger = logging.getLogger(__name__)

_UNABLE_TO_COMMIT = ("waiting", "uncommitted", "lost")  # states of a network


class FoundCommit(NamedTuple):
    """A commit. `history` is the copy of the log that names it, if no quorum was asked."""

    step: int
    states: States
    history: History | None = None


async def commit_to_export(
    session: Session, network: NetworkInfo, graph: CompiledGraph, user: KeyPair, step: int | None
) -> FoundCommit:
    """Like `committed`. If that cannot succeed, the owner gets the last commit that is online."""
    is_owner = network.manifest is not None and network.manifest.public_key == user.public_key
    if not is_owner or network.state_url:
        return FoundCommit(*await committed(session, network, graph, step))

    async def stored(why: str) -> FoundCommit | None:
        found = await _last_stored(session, network, graph, step)
        if found is not None and step is None and graph.trainable:
            logger.warning(
                "these are the weights of %s after step %d, the last commit that the online "
                "machines hold. Newer commits may exist, since %s",
                network.name, found.step, why,
            )  # fmt: skip
        return found

    try:
        status = await session.status(network)
        is_stalled = status.state in _UNABLE_TO_COMMIT or status.waits_for
        if is_stalled and (found := await stored(f"it is {status.state}: {status.detail}")):
            return found
        last = FoundCommit(*await committed(session, network, graph, step))
    except RemoteError as error:
        if found := await stored(f"it cannot commit now: {error}"):
            return found
        raise
    online = await _online(session)
    if all(online.intersection(ref.holders) for ref in trained_states(graph, last.states).values()):
        return last
    return await stored(f"the holders of step {last.step} are offline") or last


async def _last_stored(
    session: Session, network: NetworkInfo, graph: CompiledGraph, wanted: int | None
) -> FoundCommit | None:
    """The last commit, or that of a step, whose trained states are here or on online holders."""
    log = (await find_logs(session, network.network_id)).get(network.network_id)
    if log is None:
        return None
    me, online = (await session.info()).peer_id, await _online(session)

    async def is_stored(ref: BlobRef) -> bool:
        for holder in dict.fromkeys((me, *filter(online.__contains__, ref.holders))):
            with suppress(RemoteError):
                await probe(session, holder, ref)
                return True
        return False

    async def is_complete(states: States) -> bool:
        for ref in trained_states(graph, states).values():
            if not await is_stored(ref):
                return False
        return True

    # The longest copy of the log may be compacted, and no longer name what this disk has.
    for sources in (log.sources, [me]):
        with suppress(RemoteError):
            history = await read_from_any(session, network.network_id, sources)
            for step, states in _commits(history, graph):
                if wanted in (None, step) and await is_complete(states):
                    return FoundCommit(step, states, history)
    return None


def _commits(history: History, graph: CompiledGraph) -> Sequence[tuple[int, States]]:
    """A log's commits that were not reverted, retained or not; the last one first."""
    if not graph.trainable:
        return [(0, with_weights(graph, history.states))]
    replay, commits = History(history.network_id), dict[int, States]()
    needed = {node.id for node in graph.nodes if node.param_shapes and not node.tied}
    if history.genesis is not None and needed <= history.genesis.states.keys():
        commits[history.genesis.step] = history.genesis.states  # none comes from the seed
    for entry in history.entries:
        replay.add(entry)
        last = 0 if replay.commit is None else replay.commit.step
        commits = {step: states for step, states in commits.items() if step <= last}
        commits |= {step: commit.states for step, commit in replay.restorable.items()}
    return [(step, commits[step]) for step in sorted(commits, reverse=True)]


def trained_states(graph: CompiledGraph, states: States) -> States:
    """The states that differ between commits. An adapter is exported without the others."""
    return {vnode: ref for vnode, ref in states.items() if not graph.is_frozen(vnode)}


async def _online(session: Session) -> set[str]:
    return {record.peer_id for record in await session.present_member_records()}
