"""Verifies the weights of a release against the model digest that its governors signed."""

from __future__ import annotations

import asyncio
import hashlib
import logging
import mmap
import tempfile
from collections.abc import Iterable
from contextlib import ExitStack, suppress

from p2pnet.base.units import format_size
from p2pnet.client.log_reading import history_of, states_after
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.compute.stored_weights import hash_states, in_order_of_names
from p2pnet.errors import ForgedError, NotFoundError, RefusedError, ResourceError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.compiler import from_json
from p2pnet.hops.refusals import NO_ACCESS
from p2pnet.log.frozen import States, frozen_states, with_frozen
from p2pnet.records.manifest import open_manifest, pin_of
from p2pnet.storage.blob_store import BlobStore
from p2pnet.storage.transfers import LARGE_BYTES
from p2pnet.v1.common_pb2 import BlobRef
from p2pnet.v1.records_pb2 import Pin

logger = logging.getLogger(__name__)


async def committed(
    session: Session, network: NetworkInfo, graph: CompiledGraph, step: int | None = None
) -> tuple[int, States]:
    """Returns the step and states of a commit, by default the latest.

    For a frozen network it returns the states that were submitted, whatever the orchestrator
    reports.

    Raises:
        NotFoundError: peers no longer keep that commit. The message lists those that they keep.
    """
    states: States
    if step is None:
        last = await session.commit(network)
        step, states = int(last.step), last.states
    else:
        states = await states_after(session, network, step)
    if graph.trainable:
        return step, states
    genesis = (await history_of(session, network)).genesis
    return 0, with_weights(graph, with_frozen(states, frozen_states(genesis)))


def with_weights(graph: CompiledGraph, states: States) -> States:
    """The states of the VNodes that have parameters or buffers."""
    vnodes = {node.id for node in graph.nodes if node.param_shapes or node.buffers}
    return {vnode: ref for vnode, ref in states.items() if vnode in vnodes}


async def digest_of(
    session: Session, network: NetworkInfo, states: States, store: BlobStore | None = None
) -> str:
    """Computes the `model_digest` of states. Large ones pass through temporary files.

    Args:
        store: if this runs in a node, its own states, which need no download.

    Raises:
        UnreachableError: no peer has one of the states.
        ForgedError: the states are from different steps.
    """
    digest, steps = hashlib.sha256(), set[int]()
    for vnodes in in_order_of_names(states):
        with ExitStack() as stack:
            found: dict[str, bytes | mmap.mmap] = {}
            for vnode in vnodes:
                if store and (own := await asyncio.to_thread(_read_own, store, states[vnode])):
                    found[vnode] = own
                elif states[vnode].size_bytes <= LARGE_BYTES:
                    found[vnode] = await session.fetch(states[vnode], network.state_url)
                else:
                    file = stack.enter_context(tempfile.TemporaryFile(prefix="p2pnet-state-"))
                    await session.download(states[vnode], network.state_url, file)
                    found[vnode] = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
            steps |= await asyncio.to_thread(hash_states, digest, found)
    check_one_step(steps)
    return digest.hexdigest()


def _read_own(store: BlobStore, ref: BlobRef) -> bytes | mmap.mmap | None:
    """Reads or maps a verified state; None if it is missing, damaged or unreadable."""
    with suppress(NotFoundError, ResourceError, OSError), store.open(ref.digest.hex()) as file:
        if ref.size_bytes <= LARGE_BYTES:
            return file.read()
        return mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
    return None


def check_one_step(steps: Iterable[int]) -> None:
    """Raises ForgedError if a commit's states are of several steps; frozen ones are of step 0."""
    if len(trained := set(steps) - {0}) > 1:
        raise ForgedError(f"the commit has states of several steps: {sorted(trained)}")


def signed_digest(network: NetworkInfo) -> str:
    """Returns a release's signed model digest, from its charter or manifest; otherwise ""."""
    if network.release is not None:
        return network.release.model_digest
    pin = _pin(network)
    return "" if pin is None else pin.model_digest


def check_digest(network: NetworkInfo, digest: str) -> None:
    """Raises ForgedError if the network is a release that was signed with another digest."""
    if (signed := signed_digest(network)) not in ("", digest):
        raise ForgedError(
            f"the weights of the release {network.name} have the model digest {digest}, but "
            f"{signed} was signed: do not use them, and notify its governors"
        )


async def check_states(session: Session, network: NetworkInfo, states: States) -> None:
    """If the network is a release, downloads its states and calls `check_digest`."""
    if signed_digest(network):
        check_digest(network, await digest_of(session, network, states))


async def graph_of(session: Session, network: NetworkInfo) -> CompiledGraph:
    """Returns a network's graph. A model for chats needs no orchestrator, which may be paused."""
    if network.held_graph:
        return from_json(network.held_graph)
    if network.release is not None or network.may_be_held:
        members = await session.live_member_records()
        paused = [each.peer_id for each in members if not each.capabilities.hosting]
        if network.orchestrator in paused:
            log = await history_of(session, network)
            if log.genesis is not None and log.closing is None:
                return from_json(log.genesis.graph)
    return from_json((await session.status(network)).graph)


async def frozen_graph(session: Session, release: NetworkInfo) -> CompiledGraph:
    """Returns the graph of a release; raises ForgedError if it is not frozen."""
    graph = await graph_of(session, release)
    if graph.trainable:
        raise ForgedError(
            f"the release {release.name} can be trained, so its weights may change: do not use it, "
            "and notify its governors"
        )
    return graph


async def check_hosted(session: Session, network: NetworkInfo) -> None:
    """If the network is a charter's release, verifies the weights that its hosts load.

    Hosts load only the states of the first claim. A pin in the manifest binds those states to the
    network's id, and the governors verified them before signing. Releases from earlier versions
    have no pin, so their weights are downloaded and hashed.

    Raises:
        ForgedError: the weights differ from those that the governors signed.
    """
    if network.release is None:
        return
    graph = await frozen_graph(session, network)
    if (pin := _pin(network)) is not None:
        check_digest(network, pin.model_digest)
        return
    try:
        _, states = await committed(session, network, graph)
        size = format_size(sum(ref.size_bytes for ref in states.values()))
        logger.warning("%s was released by p2pnet 0.1.0: verifying %s", network.name, size)
        await check_states(session, network, states)
    except RefusedError as error:
        if error.code != NO_ACCESS:
            raise
        logger.warning("the weights of %s cannot be verified here: %s", network.name, error)


def _pin(network: NetworkInfo) -> Pin | None:
    return None if network.manifest is None else pin_of(open_manifest(network.manifest))
