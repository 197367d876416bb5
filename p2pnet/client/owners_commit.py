"""Gives a network's owner the commit of a stranger only if they choose it.

In a public swarm any peer may take over as orchestrator, and a modified one can commit any weights.
"""

from __future__ import annotations

from p2pnet.base.keys import KeyPair
from p2pnet.client.log_reading import history_of
from p2pnet.client.release_checks import committed
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.client.stored_commits import FoundCommit, trained_states
from p2pnet.errors import UsageError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.swarm_defaults import is_public_swarm
from p2pnet.log.frozen import States
from p2pnet.records.manifest import open_manifest


async def committed_for(
    session: Session, network: NetworkInfo, graph: CompiledGraph, user: KeyPair, step: int | None
) -> tuple[int, States]:
    """Like `committed`. Without a step, it raises as `check_owners_commit`."""
    found = FoundCommit(*await committed(session, network, graph, step))
    if step is None:
        await check_owners_commit(session, network, graph, user, found)
    return found.step, found.states


async def check_owners_commit(
    session: Session, network: NetworkInfo, graph: CompiledGraph, user: KeyPair, last: FoundCommit
) -> None:
    """Raises UsageError if the weights of the last commit depend on a stranger's honesty.

    An owner relies on the orchestrators that they have named, and without a node on any.
    """
    if network.manifest is None or not graph.trainable:
        return
    manifest = open_manifest(network.manifest)
    if manifest.owner != user.public_key or not (manifest.owner_node and manifest.any_orchestrator):
        return
    if not is_public_swarm(await session.policy()):
        return
    step, states, history = last
    history = history or await history_of(session, network)
    logged = history.owners_commit(step)
    if logged is not None and _digests(graph, logged.states) == _digests(graph, states):
        return
    choices = f"{step} is the latest, which `p2pnet audit` can replay"
    earlier = (each for each in sorted(history.restorable, reverse=True) if each < step)
    if (own := next(filter(history.owners_commit, earlier), None)) is not None:
        choices = f"{own} is your own node's last, and {choices}"
    raise UsageError(
        f"a stranger's node has orchestrated {network.name}, and could have committed any weights: "
        f"choose a commit with --step of `export` or `merge`, in Python `step=`; {choices}"
    )


def _digests(graph: CompiledGraph, states: States) -> dict[str, bytes]:
    return {vnode: ref.digest for vnode, ref in trained_states(graph, states).items()}
