"""Makes a frozen network from a commit of a trained one, with its adapters merged."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import count

from p2pnet.base.keys import KeyPair, sha256
from p2pnet.client import names, submission
from p2pnet.client.networks import access_of, has_guarded_states
from p2pnet.client.owners_commit import committed_for
from p2pnet.client.provenance import inheritance_from
from p2pnet.client.release_checks import check_states
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.client.state_upload import Delta, LazyState, held_state
from p2pnet.data.labels import NAMELESS
from p2pnet.graph.adapters import adapters_of
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.compiler import from_json
from p2pnet.graph.frozen_graphs import merged_graph
from p2pnet.graph.spec import with_access
from p2pnet.graph.swarm_defaults import inherited_access
from p2pnet.language.export.base_model import named
from p2pnet.language.export.lora_merge import (
    format_of,
    merged_format_of,
    merged_state,
    patch_for,
)
from p2pnet.language.export.weight_stream import WeightStream
from p2pnet.language.import_export import files_of, prepare_files
from p2pnet.log.frozen import States, states_digest
from p2pnet.records.manifest import Terms, community_of
from p2pnet.v1.common_pb2 import BlobRef
from p2pnet.v1.log_pb2 import Inheritance
from p2pnet.v1.records_pb2 import Pin

_CACHED_ADAPTERS_BYTES_MAX = 256 << 20


@dataclass(slots=True)
class Merge:
    """The states of a `merged_graph`, each computed on demand.

    Attributes:
        network, graph, states: the trained network, and one of its commits.
        weights: one format for all merged weights; "": see `merged_graph`.
        inherited: what the merged network takes over, if it is submitted.
    """

    session: Session
    network: NetworkInfo
    graph: CompiledGraph
    states: States
    weights: str = ""
    inherited: Inheritance | None = None
    _merged: dict[str, BlobRef] = field(default_factory=dict, init=False)  # by `pin`
    _pin: Pin | None = field(default=None, init=False)
    _adapters: dict[str, bytes] = field(default_factory=dict, init=False)

    async def state(self, vnode: str) -> bytes:
        if self._is_unchanged(vnode):
            return await self._fetch(vnode)
        states = await self._fetch(vnode), await self.adapter_state(vnode)
        return await asyncio.to_thread(merged_state, self.graph, vnode, *states, self.weights)

    async def adapter_state(self, vnode: str) -> bytes:
        """The state of a VNode's adapter, or b"". A release needs it several times."""
        if (adapter := adapters_of(self.graph).get(vnode)) is None:
            return b""
        state = self._adapters.get(vnode) or await self._fetch(adapter.id)
        if sum(map(len, self._adapters.values())) + len(state) <= _CACHED_ADAPTERS_BYTES_MAX:
            self._adapters[vnode] = state
        return state

    async def pin(self) -> Pin:
        """The digests of the merged states and weights. Only the first call merges."""
        if self._pin is not None:
            return self._pin
        digests: dict[str, bytes] = {}

        async def hashed(vnode: str) -> bytes:
            data = await self.state(vnode)
            digests[vnode] = await asyncio.to_thread(sha256, data)
            self._merged[vnode] = BlobRef(digest=digests[vnode], size_bytes=len(data))
            return data

        model_digest = await WeightStream(self._vnodes(), hashed).digest()
        self._pin = Pin(states_digest=states_digest(digests), model_digest=model_digest)
        return self._pin

    async def files(self, name: str) -> dict[str, str]:
        """The text files of a merged network. Its adapters will name it as their base model."""
        return named(await files_of(self.session, self.graph), name)

    async def submit(
        self,
        owner: KeyPair,
        name: str,
        access: Mapping[str, object],
        terms: Terms | None = None,
        progress: Callable[[int, int], object] = lambda done, total: None,
        files: Mapping[str, str] | None = None,
        uploads: Sequence[Awaitable[None]] = (),
    ) -> NetworkInfo:
        """Submits the merged network, by default with `self.files`; see `submission.submit`.

        After `pin`, a community's trusted nodes get patches, and merge the states themselves.
        `uploads` are in progress, and must succeed before the network exists.
        """
        session, network = self.session, self.network
        wanted, upload = with_access(merged_graph(self.graph, name, self.weights), access), None
        if files := files or await self.files(name):
            dataset, upload = await prepare_files(session, owner, files)
            wanted = replace(wanted, tokenizer=dataset)
        kept = await self.shared_states()
        changing = [vnode for vnode in self._vnodes() if vnode not in kept]
        new: submission.States = {vnode: partial(self.state, vnode) for vnode in changing}
        if self._pin and not self.weights and await self._stays_in_community():
            graph_json = self.graph.to_json()
            new = {vnode: self._lazy_state(vnode, graph_json) for vnode in changing}

        async def finish_uploads() -> None:
            if upload is not None:
                await upload()
            await asyncio.gather(*uploads)

        done = count(1)
        return await submission.submit(
            session, wanted, owner, new, terms=terms, kept=kept, kept_in=network.state_url,
            state_url=network.state_url or None, after_upload=finish_uploads,
            inherited=self.inherited,
            stored=lambda vnode: progress(next(done), len(new)),
        )  # fmt: skip

    async def shared_states(self) -> dict[str, BlobRef]:
        """The unchanged states that the merged network takes from the trained one's holders."""
        # Peers serve restricted states only to the trained network's hosts.
        if has_guarded_states(await self.session.status(self.network), self.graph):
            return {}
        return {vnode: self.states[vnode] for vnode in self._vnodes() if self._is_unchanged(vnode)}

    async def _stays_in_community(self) -> bool:
        policy = await self.session.policy()
        return bool(policy.trusted) and community_of(self.network.manifest) == policy.community_id

    def _lazy_state(self, vnode: str, graph_json: bytes) -> LazyState:
        base, merged = self.states[vnode], self._merged[vnode]

        async def delta() -> Delta | None:
            if not self.graph.is_frozen(vnode) or merged.digest == base.digest:
                return None
            state = await self.adapter_state(vnode)
            patch = await asyncio.to_thread(patch_for, graph_json, vnode, state)
            return Delta(held_state(self.session, base, base.holders), patch)

        return LazyState(merged, partial(self.state, vnode), delta)

    def _vnodes(self) -> list[str]:
        adapters = {node.id for node in adapters_of(self.graph).values()}
        nodes = (self.graph.node(vnode) for vnode in self.states if vnode not in adapters)
        return [node.id for node in nodes if node.param_shapes or node.buffers]

    async def _fetch(self, vnode: str) -> bytes:
        return await self.session.fetch(self.states[vnode], self.network.state_url)

    def _is_unchanged(self, vnode: str) -> bool:
        graph, node = self.graph, self.graph.node(vnode)
        if not graph.is_frozen(vnode) or vnode in adapters_of(graph):
            return False
        return all(
            merged_format_of(graph, vnode, name, self.weights)
            == format_of(node, name, graph.weights, node.in_int8)
            for name in node.param_shapes
        )


async def merge_network(
    session: Session,
    owner: KeyPair,
    network: NetworkInfo,
    name: str,
    step: int | None,
    weights: str,
    progress: Callable[[int, int], object],
) -> NetworkInfo:
    """Submits the merged network of a commit, with the same access; see `AsyncNetwork.merge`."""
    status = await session.status(network)
    graph = from_json(status.graph)
    step, states = await committed_for(session, network, graph, owner, step)
    inherited = await inheritance_from(session, network, "merged", step)
    await check_states(session, network, states)
    access = inherited_access(await session.policy(), access_of(status, graph))
    merge = Merge(session, network, graph, states, weights, inherited)
    made = await merge.submit(owner, name, access, progress=progress)
    if (labels := await names.find(session, network, graph)) != NAMELESS:
        await names.keep(session, made.network_id, owner, labels)
    return made
