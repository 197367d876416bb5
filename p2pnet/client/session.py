"""A client's session: submits networks and fetches states.

The local node, over its control socket, says who is a member and where VNodes live. Tensors,
weights and training data go directly to peers. Everything here runs on an asyncio loop.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import shlex
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from p2pnet.base.clock import wall_ms
from p2pnet.base.keys import KeyPair, sha256, short
from p2pnet.base.tasks import ask_each
from p2pnet.client.connection import raise_refusal
from p2pnet.client.networks import NetworkInfo, Networks
from p2pnet.client.replicated_logs import ASKED_MAX, kept_logs
from p2pnet.client.training.orchestrator_link import is_another
from p2pnet.errors import P2PNetError, RefusedError, RemoteError, UnreachableError, UsageError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.log.replication.quorum import first_log_replicas
from p2pnet.records.access import ANYONE
from p2pnet.records.manifest import Terms, network_id_of, new_manifest
from p2pnet.storage.blob_service import BLOBS_BYTES_MAX
from p2pnet.storage.blob_store import is_state_there, open_state
from p2pnet.storage.transfers import CHUNK_BYTES, transfer_s
from p2pnet.v1 import (
    common_pb2,
    control_pb2,
    data_pb2,
    gossip_pb2,
    orchestrator_pb2,
    pnode_pb2,
    vnode_pb2,
)

__all__ = ["ASKED_MAX", "NetworkInfo", "Session", "ask_each"]

logger = logging.getLogger(__name__)

SUBMIT_TIMEOUT_S = 65.0
DESCRIBE_TIMEOUT_S = 5.0
ORCHESTRATORS_TRIED = 4
SNAPSHOT_TIMEOUT_S = 65.0
PLAN_TIMEOUT_S = 60.0
SHARE_TIMEOUT_S = 10.0
RECLAIM_TIMEOUT_S = 5.0
BLOB_COPIES = 3
SMALL_BYTES = 4 << 20  # so large a network's states are sent to all who keep them at once

_NO_ACCESS = common_pb2.REFUSAL_CODE_NO_ACCESS


States = Mapping[str, bytes | Callable[[], Awaitable[bytes]]]
"""States by VNode, or what fetches them."""


def name_taken(network: NetworkInfo) -> UsageError:
    """The error for submitting a second network with a name."""
    name = network.name
    return UsageError(
        f"a network named {name!r} exists already ({network.network_id}), or did within the last "
        f"minute: go on with it (`p2pnet train {shlex.quote(name)}`, in Python "
        f"`client.network({name!r})`), or use another name (--name, in Python `name=`)"
    )


def _holders(states: Mapping[str, common_pb2.BlobRef]) -> list[str]:
    return [holder for ref in states.values() for holder in ref.holders]


class Session(Networks):
    """A connection to a node's control socket, and through it to the swarm."""

    async def submit(
        self,
        graph: CompiledGraph,
        owner: KeyPair,
        states: States,
        orchestrator: str = "",
        terms: Terms | None = None,
        *,
        step: int = 0,
        state_url: str | None = None,
        kept: Mapping[str, common_pb2.BlobRef] | None = None,
        kept_in: str = "",
        stored: Callable[[str], object] = lambda vnode: None,
        after_upload: Callable[[], Awaitable[object]] | None = None,
    ) -> NetworkInfo:
        """Submits a network and waits until it is placed.

        If the orchestrator fails meanwhile, the next one gets the same manifest, so there is never
        a second network. No state is stored unless the network fits into the swarm. If it fails
        nevertheless, peers delete the states: at once, or after an hour if a retry may succeed.

        Args:
            states: initial states of VNodes (safetensors); others are initialised from the seed.
            orchestrator: the first orchestrator's peer id; by default the local node, or for a
                client without one the member whose id is closest to the network's name.
            step: after which the states are, if they are all and of a trained network.
            state_url: where log and states go, "" for peers; None: as the orchestrator has it.
            kept: initial states that peers have already, as those of another network; `kept_in`:
                where that one keeps them, if not on peers.
            stored: called with each VNode whose state is stored.
            after_upload: stores what else the network needs, once its states are stored.

        Raises:
            UsageError: the name is taken, the terms are invalid, or the swarm is too small.
            RemoteError: no orchestrator can be reached.
        """
        terms = terms or Terms()
        terms.check()
        taken = await self.look_up(graph.name)
        if taken is not None:
            raise name_taken(taken)
        member_records = await self.hosting_member_records()
        alive = [member_record.peer_id for member_record in member_records]
        relayed = [
            member_record.peer_id
            for member_record in member_records
            if member_record.capabilities.relays
        ]
        candidates = await self._candidates(graph.name, alive, orchestrator, terms)
        chosen, url = await self._describe_first(candidates, orchestrator)
        state_url = url if state_url is None else state_url
        if kept and state_url != kept_in:
            need = f"--state {kept_in}" if kept_in else "no --state"
            raise UsageError(
                f"peer {short(chosen)} does not keep states where the weights of this network are: "
                f"do this on a node that was started with {need}"
            )
        if states:
            await self._check_fit(graph)
        # Two machines have one keeper: it is the orchestrator, so that the other one may die.
        first = terms.allow or ([chosen] if len(alive) == 2 else ())
        log_replicas = first_log_replicas(graph.name, alive, first, relayed)
        manifest = new_manifest(
            owner,
            graph,
            terms,
            log_replicas=log_replicas,
            state_url=state_url,
            now_ms=wall_ms(),
            nonce=os.urandom(16),
        )
        network_id = network_id_of(manifest)
        me = await self.info()
        # no line is nearer
        member_records.sort(key=lambda member_record: member_record.peer_id != me.peer_id)
        guarded = graph.access.export != ANYONE and not state_url  # a store has its own rights
        later: list[str] = []
        size_bytes = sum(node.param_bytes for node in graph.nodes)
        if states and size_bytes > SMALL_BYTES and not (state_url or guarded):
            later = await self._willing_to_copy(
                network_id, [it.peer_id for it in member_records[1:]]
            )
        if kept and not state_url:
            await self._share(network_id, list(kept.values()), alive)
        shipped = await self._store_states(
            manifest,
            states,
            member_records,
            state_url,
            guarded=guarded,
            copies=1 if later else BLOB_COPIES,
            stored=stored,
        )
        if after_upload is not None:
            await after_upload()
        info = NetworkInfo(
            network_id, graph.name, chosen, graph.vnodes(), 0, state_url, log_replicas, manifest
        )
        request = orchestrator_pb2.SubmitRequest(
            manifest=manifest, graph=graph.to_json(), states=kept, step=step
        )
        for vnode, ref in shipped.items():
            request.states[vnode].CopyFrom(ref)
            request.states[vnode].holders.extend(it for it in later if it not in ref.holders)
        others = [peer for peer in candidates if peer != chosen]
        info = await self._submit(info, request, [chosen, *others[: ORCHESTRATORS_TRIED - 1]])
        if later:
            await self._copy_in_background(network_id, list(shipped.values()), later)
        return info

    async def _check_fit(self, graph: CompiledGraph) -> None:
        """Raises UsageError if the members have too little free memory for a network."""
        request = control_pb2.PlanRequest(graph=graph.to_json(), batch_size=graph.batch_max)
        plan = json.loads((await self.ask_node(request, PLAN_TIMEOUT_S)).json)
        if "error" in plan:
            raise UsageError(f"{graph.name} cannot be placed: {plan['error']}")
        if warning := plan.get("kernel_warning"):
            logger.warning("%s", warning)

    async def _share(
        self, network_id: str, states: Sequence[common_pb2.BlobRef], alive: Sequence[str]
    ) -> None:
        """Tells holders that a new network needs these states, too: the old one may end soon."""

        async def tell(holder: str) -> None:
            for state in states:
                if holder in state.holders:
                    ref = common_pb2.BlobRef(digest=state.digest, size_bytes=state.size_bytes)
                    await self.has_blob(holder, ref, network_id=network_id, provisional=True)

        with suppress(TimeoutError):  # the others read it in the network's log
            async with asyncio.timeout(SHARE_TIMEOUT_S):
                await ask_each(alive, tell)

    async def reclaim(self, network_id: str, first: Iterable[str] = ()) -> None:
        """Has members delete the states of a network that is cancelled, or was not submitted.

        In a large swarm it asks the `first` and the busiest. The others do so later, as do those
        that are off.
        """
        member_records = [
            member_record
            for member_record in await self.live_member_records()
            if member_record.grpc_targets
        ]
        member_records.sort(key=lambda member_record: -member_record.capabilities.vnodes)
        asked = dict.fromkeys(
            (*first, *(member_record.peer_id for member_record in member_records))
        )
        request = vnode_pb2.ReclaimRequest(network_id=network_id)
        with suppress(TimeoutError):
            async with asyncio.timeout(RECLAIM_TIMEOUT_S):
                await ask_each(
                    [*asked][:ASKED_MAX],
                    lambda peer: self.call(peer, request, timeout_s=RECLAIM_TIMEOUT_S),
                )

    async def _submit(
        self, info: NetworkInfo, request: orchestrator_pb2.SubmitRequest, candidates: Sequence[str]
    ) -> NetworkInfo:
        problem: P2PNetError | None = None
        for peer_id in candidates:
            if problem is not None:
                logger.warning(
                    "asking %s to orchestrate %s: %s", short(peer_id), info.name, problem
                )
            try:
                reply = await self.call(peer_id, request, timeout_s=SUBMIT_TIMEOUT_S)
                raise_refusal(reply)
                return replace(info, orchestrator=peer_id, term=reply.epoch)
            except UnreachableError as error:
                problem = error
            except RefusedError as error:
                if error.code == common_pb2.REFUSAL_CODE_STALE_EPOCH:
                    # An earlier candidate, or its successor, has claimed the network: use that.
                    status = await self.status(info)
                    return replace(info, orchestrator=status.orchestrator, term=status.epoch)
                if not is_another(error.code):
                    if request.states and error.code != common_pb2.REFUSAL_CODE_BUSY:
                        await self.reclaim(info.network_id, _holders(request.states))
                    raise UsageError(f"{info.name} cannot be placed: {error}") from None
                problem = error
        assert problem is not None
        if isinstance(problem, RefusedError):
            raise UsageError(f"{info.name} cannot be placed: {problem}")
        raise problem

    async def _candidates(
        self, name: str, alive: Sequence[str], wanted: str, terms: Terms
    ) -> list[str]:
        if not alive:
            raise UsageError(
                "no peer of the swarm can be reached: check the bootstrap list, or start a node "
                "with `p2pnet join`"
            )
        if wanted:
            if terms.allow and wanted not in terms.allow:
                raise UsageError(
                    f"the chosen orchestrator {wanted} is not in the list of allowed ones"
                )
            # Include it even if it is not a known member: our membership may be outdated.
            return terms.candidates(list(dict.fromkeys([*alive, wanted])), name, wanted)
        info = await self.info()
        return terms.candidates(alive, name, info.peer_id)

    async def networks(self) -> list[dict[str, Any]]:
        """The networks that members host, or keep the log of, by name.

        Of the busiest members, if there are many.
        """
        member_records = await self.hosting_member_records()
        member_records.sort(
            key=lambda member_record: (-member_record.capabilities.vnodes, member_record.peer_id)
        )
        asked = [member_record.peer_id for member_record in member_records[:ASKED_MAX]]
        hosts: dict[str, list[str]] = {}
        for peer_id, reply in (await ask_each(asked, self._describe)).items():
            for network_id in dict.fromkeys(row.network_id for row in reply.vnodes):
                hosts.setdefault(network_id, []).append(peer_id)
        waits_for = {log.network_id: log.waits_for for log in (await kept_logs(self)).values()}
        found = await ask_each(dict.fromkeys((*hosts, *waits_for)), self.look_up)
        rows = [
            {
                "name": info.name,
                "network_id": info.network_id,
                "vnodes": len(info.vnodes),
                "orchestrator": info.orchestrator,
                "hosts": sorted(hosts.get(info.network_id, ())),
                "waits_for": list(waits_for.get(info.network_id, ())),
            }
            for info in found.values()
            if info is not None
        ]
        return sorted(rows, key=lambda row: (str(row["name"]), str(row["network_id"])))

    async def _describe(self, peer_id: str) -> pnode_pb2.DescribeReply:
        return await self.call(peer_id, pnode_pb2.DescribeRequest(), timeout_s=DESCRIBE_TIMEOUT_S)

    async def _describe_first(self, candidates: Sequence[str], wanted: str) -> tuple[str, str]:
        """The first candidate that answers, and the URL where it stores states."""
        problem: RemoteError | None = None
        for peer_id in candidates[:ORCHESTRATORS_TRIED]:
            try:
                return peer_id, (await self._describe(peer_id)).state_url
            except RemoteError as error:
                problem = error
                if wanted:
                    break
        assert problem is not None
        raise problem

    async def _store_states(
        self,
        manifest: common_pb2.Signed,
        states: States,
        hosting: Sequence[gossip_pb2.Advert],
        state_url: str,
        *,
        guarded: bool,
        copies: int = BLOB_COPIES,
        stored: Callable[[str], object] = lambda vnode: None,
    ) -> dict[str, common_pb2.BlobRef]:
        """Stores the initial states, each on so many members, the first ones if they have room.

        `guarded`: the owner says who may have them.
        """
        if not states:
            return {}
        # In a store that cannot be reached from here, hosts miss the states, and ask these peers.
        store = state_url and is_state_there(state_url) and open_state(state_url, BLOBS_BYTES_MAX)
        willing = [it.peer_id for it in hosting if it.capabilities.guards or not guarded]
        if not willing:
            raise UsageError(
                "all members run an earlier version, which gives weights to everybody: update "
                "them, or submit it without access: export"
            )
        refs: dict[str, common_pb2.BlobRef] = {}
        for vnode in sorted(states):
            found = states[vnode]  # maybe read only now: all together may not fit in memory
            data = found if isinstance(found, bytes) else await found()
            ref = refs[vnode] = common_pb2.BlobRef(digest=sha256(data), size_bytes=len(data))
            if store:
                await asyncio.to_thread(store.put, data, ref.digest.hex())
                stored(vnode)
                continue
            why, is_full = "", False
            for holder in willing[: copies + BLOB_COPIES]:
                try:
                    if guarded or not await self._has(holder, ref, manifest):
                        await self.put_blob(
                            holder,
                            data,
                            network_id=network_id_of(manifest),
                            timeout_s=transfer_s(len(data)),
                            digest=ref.digest,
                            guard=manifest if guarded else None,
                            provisional=True,
                        )
                except RemoteError as error:
                    why = f"peer {short(holder)}: {error}"
                    is_full = getattr(error, "code", 0) == common_pb2.REFUSAL_CODE_NO_MEMORY
                    if is_full:
                        why += "; members lend more with `p2pnet join --disk`"
                    willing.remove(holder)  # as if its disk is full: others take its place
                    continue
                ref.holders.append(holder)
                if len(ref.holders) == copies:
                    break
            if not ref.holders:
                if is_full and len(refs) > 1:  # it must not keep their disks full
                    await self.reclaim(network_id_of(manifest), _holders(refs))
                raise UnreachableError(f"no peer could store the weights of {vnode}: {why}")
            stored(vnode)
        return refs

    async def _has(self, holder: str, ref: common_pb2.BlobRef, manifest: common_pb2.Signed) -> bool:
        """Whether a peer has a state already, as after an import that broke off."""
        if ref.size_bytes <= CHUNK_BYTES:  # which is sent as soon as asked
            return False
        return await self.has_blob(
            holder, ref, network_id=network_id_of(manifest), provisional=True
        )

    async def _willing_to_copy(self, network_id: str, peers: Sequence[str]) -> list[str]:
        """The first peers that would fetch copies of its states by themselves; maybe none."""
        found = await ask_each(
            peers[: 2 * BLOB_COPIES], lambda peer: self._ask_to_keep(peer, network_id, (), ())
        )
        return [peer for peer in peers if found.get(peer)][: BLOB_COPIES - 1]

    async def _copy_in_background(
        self, network_id: str, states: Sequence[common_pb2.BlobRef], peers: Sequence[str]
    ) -> None:
        """Has the first of these peers fetch copies in the background, and the next from that."""
        for number, peer_id in enumerate(peers, start=1):
            try:
                if await self._ask_to_keep(peer_id, network_id, states, peers[number:]):
                    return
            except RemoteError as error:
                logger.info("peer %s fetches no copies: %s", short(peer_id), error)

    async def _ask_to_keep(
        self,
        peer_id: str,
        network_id: str,
        states: Sequence[common_pb2.BlobRef],
        then: Sequence[str],
    ) -> bool:
        reply = await self.call(
            peer_id,
            data_pb2.KeepStatesRequest(network_id=network_id, states=states, next=then),
            timeout_s=DESCRIBE_TIMEOUT_S,
        )
        return not reply.HasField("refusal")

    async def cancel(self, network: NetworkInfo, owner: KeyPair, reason: str = "") -> None:
        """See `Networks.cancel`; then members delete the states that no other network needs."""
        await super().cancel(network, owner, reason)
        await self.reclaim(network.network_id)

    # States

    async def cut(self, network: NetworkInfo) -> Mapping[str, common_pb2.BlobRef]:
        """The states of `commit`."""
        return (await self.commit(network)).states

    async def commit(self, network: NetworkInfo) -> orchestrator_pb2.CommitReply:
        """Commits the present step, if need be; while somebody trains it, returns the last cut."""
        return await self.ask(
            network,
            orchestrator_pb2.CommitRequest(network_id=network.network_id),
            timeout_s=SNAPSHOT_TIMEOUT_S,
        )

    async def fetch(self, ref: common_pb2.BlobRef, state_url: str) -> bytes:
        """Fetches a state from one of its holders, or from the network's store.

        Raises:
            UnreachableError: no holder has it.
            RefusedError: the network's owner does not let this user have it (code NO_ACCESS).
            UsageError: the store cannot be read from here.
        """
        if state_url:
            if not is_state_there(state_url):  # from a peer's record: create nothing for it
                raise UsageError(f"the states are in {state_url}, which cannot be read from here")
            return await asyncio.to_thread(
                open_state(state_url, BLOBS_BYTES_MAX).get, ref.digest.hex()
            )
        me = (await self.info()).peer_id
        holders = sorted(ref.holders, key=lambda holder: holder != me)  # no line is nearer
        denied: RefusedError | None = None
        for holder in (*holders, *holders):  # there may be one, and a connection may break
            try:
                return await self.get_blob(holder, ref.digest, timeout_s=transfer_s(ref.size_bytes))
            except RemoteError as error:
                if isinstance(error, RefusedError) and error.code == _NO_ACCESS:
                    denied = error
        if denied is not None:
            raise denied
        raise UnreachableError(
            f"none of the {len(ref.holders)} peers that held a state still has it"
        )
