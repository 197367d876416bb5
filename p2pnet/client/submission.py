"""Submits a network: signs its manifest, uploads its initial states and has it placed."""

from __future__ import annotations

import asyncio
import logging
import os
import shlex
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial

from p2pnet.base.clock import wall_ms
from p2pnet.base.keys import MANIFEST, KeyPair, sha256, short
from p2pnet.base.memory_advice import refusal_text
from p2pnet.base.tasks import ask_each
from p2pnet.client import auto_settings
from p2pnet.client.connection import raise_refusal
from p2pnet.client.network_lookup import DESCRIBE_TIMEOUT_S, check_not_ended, describe
from p2pnet.client.networks import NetworkInfo
from p2pnet.client.ownership import reclaim
from p2pnet.client.session import Session
from p2pnet.client.state_upload import LazyState, StateUpload
from p2pnet.client.unloading import unload_idle
from p2pnet.errors import P2PNetError, RefusedError, RemoteError, UnreachableError, UsageError
from p2pnet.graph import community_presets as presets
from p2pnet.graph.adapters import adapters_of
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.hops.refusals import is_not_orchestrator
from p2pnet.log.entries import inherited_commits
from p2pnet.log.new_entries import first_access
from p2pnet.log.replication.quorum import first_log_replicas, majority
from p2pnet.log.timings import SUBMIT_TIMEOUT_S
from p2pnet.log.trusted_nodes import TRUSTED_HOLDERS, on_trusted_nodes
from p2pnet.records.access import ANYONE
from p2pnet.records.manifest import Terms, network_id_of
from p2pnet.records.policy import Policy
from p2pnet.storage.blob_store import BLOBS_BYTES_MAX, open_state, store_exists
from p2pnet.v1 import common_pb2, data_pb2, gossip_pb2, log_pb2, orchestrator_pb2, records_pb2

logger = logging.getLogger(__name__)

ORCHESTRATORS_TRIED = 4
SHARE_TIMEOUT_S = 10.0
INITIAL_COPIES = 3
SMALL_MODEL_BYTES = 4 << 20  # up to this size, the client itself uploads all replicas of the states

States = Mapping[str, bytes | Callable[[], Awaitable[bytes]] | LazyState]
"""States by VNode: as bytes, as a function that fetches them, or in a community by digest."""


class NoRoomError(UsageError):
    """The members have too little free memory for the network `graph`."""

    graph: CompiledGraph


class NameTakenError(UsageError):
    """Another network has the name."""


def name_taken(network: NetworkInfo) -> UsageError:
    """Builds the error for submitting a network whose name is taken."""
    name = network.name
    return NameTakenError(
        f"a network named {name!r} exists already ({network.network_id}), or did within the last "
        f"minute: continue with it (`p2pnet train {shlex.quote(name)}`, in Python "
        f"`client.network({name!r})`), or use another name (--name, in Python `name=`)"
    )


def _holders(states: Mapping[str, common_pb2.BlobRef]) -> list[str]:
    return [holder for ref in states.values() for holder in ref.holders]


async def submit(
    session: Session,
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
    like: Mapping[str, common_pb2.BlobRef] | None = None,
    stored: Callable[[str], object] = lambda vnode: None,
    after_upload: Callable[[], Awaitable[object]] | None = None,
    inherited: log_pb2.Inheritance | None = None,
    inherited_states: Mapping[int, States] | None = None,
) -> NetworkInfo:
    """Submits a network and waits until it is placed.

    If the orchestrator fails meanwhile, the next one gets the same manifest, so a duplicate network
    is never created. No state is uploaded unless the network fits into the swarm. If placement
    fails anyway, peers delete the states: at once, or after an hour if a retry may succeed.

    In a community the network is the community's: it lives on the trusted nodes, and the charter
    governs its access from its first log entry, whatever access the graph has.

    Args:
        states: initial VNode states (safetensors). Other VNodes are initialised from the seed.
        orchestrator: the first orchestrator's peer id. Defaults to the local node or, for a client
            without one, to the member whose id is closest to the network's name.
        step: the step that the states are from, if they are a complete commit of another network.
        state_url: the store for the log and states; "" for peers, None for the orchestrator's.
        kept: initial states that peers already hold for another network.
        kept_in: that other network's store, if it does not use peers.
        like: states of another network that `states` may equal, so that hosts can share them.
        stored: called with each VNode whose state has been uploaded.
        after_upload: uploads whatever else the network needs, after the states.
        inherited: what it takes over from the network whose weights it starts with.
        inherited_states: the states of its `inherited_commits`, by step.

    Raises:
        UsageError: the name is taken, the terms are invalid, or the swarm is too small.
        RemoteError: no orchestrator can be reached.
    """
    terms = terms or Terms()
    terms.check()
    policy = await session.policy()
    policy.check_submitter(owner.peer_id)
    terms = policy.preset_terms(terms, orchestrator, state_url or "")
    if not terms.predecessors:  # a continuation keeps its graph, and its name
        graph = presets.preset_graph(policy, graph)
        await check_not_ended(session, graph.name)
    access, copies = graph.access.changed(policy.fixed_access), INITIAL_COPIES
    if policy.trusted:
        copies, state_url = TRUSTED_HOLDERS, ""
    if (taken := await session.look_up(graph.name)) is not None:
        raise name_taken(taken)
    members = await members_for(session, policy, graph)
    hosting = [member for member in members if member.capabilities.hosting]
    alive = [member.peer_id for member in hosting or members]
    relayed = [member.peer_id for member in members if member.capabilities.relays]
    candidates = await _candidates(session, graph.name, alive, orchestrator, terms)
    chosen, url = await _describe_first(session, candidates, orchestrator)
    state_url = url if state_url is None else state_url
    if kept and state_url != kept_in:
        need = f"--state {kept_in}" if kept_in else "no --state"
        raise UsageError(
            f"peer {short(chosen)} does not keep states where the weights of this network are: "
            f"do this on a node that was started with {need}"
        )
    if adapters_of(graph):  # even if it fits: its job needs room on every trusted node
        await unload_idle(session)
    if states or (graph.is_packed and graph.rounds):
        warning = await check_fit(session, graph, {**(like or {}), **(kept or {})})
        if warning:
            logger.warning("%s", warning)
    # With two machines there is one log replica. Put it on the orchestrator, so that the other
    # machine may fail.
    first = terms.allow or ([chosen] if len(alive) == 2 else ())
    log_replicas = policy.trusted or first_log_replicas(graph.name, alive, first, relayed)
    me = await session.info()
    is_member = any(member.peer_id == me.peer_id for member in members)
    manifest = new_manifest(
        owner,
        graph,
        terms,
        log_replicas=log_replicas,
        state_url=state_url,
        now_ms=wall_ms(),
        nonce=os.urandom(16),
        owner_node=me.peer_id if is_member and not policy.community_id else "",
    )
    network_id = network_id_of(manifest)
    if kept and policy.trusted:
        states, kept = _upload_untrusted(session, states, kept, manifest)
    # the local node first
    members.sort(key=lambda member: member.peer_id != me.peer_id)
    guarded = access.export != ANYONE and not state_url  # a store has its own access control
    replicators: list[str] = []
    size_bytes = sum(node.param_bytes for node in graph.nodes)
    if states and size_bytes > SMALL_MODEL_BYTES and not (state_url or guarded):
        remote = [member.peer_id for member in members[1:]]
        replicators = await _find_replicators(session, network_id, remote, copies)
    if kept and not state_url:
        await _share(session, network_id, list(kept.values()), [each.peer_id for each in members])
    uploaded = await _store_states(
        session,
        manifest,
        states,
        members,
        state_url,
        guarded=guarded,
        copies=1 if replicators else copies,
        stored=stored,
    )
    inherited_refs = {
        step: await _store_states(
            session, manifest, each, members, state_url, guarded=guarded, copies=copies
        )
        for step, each in (inherited_states or {}).items()
    }
    if after_upload is not None:
        await after_upload()
    info = NetworkInfo(
        network_id, graph.name, chosen, graph.vnodes(), 0, state_url, log_replicas, manifest
    )
    request = orchestrator_pb2.SubmitRequest(
        manifest=manifest, graph=graph.to_json(), states=kept, step=step, inherited=inherited
    )
    if policy.charter is not None:
        request.access.CopyFrom(first_access(owner, network_id, policy.charter))
    for vnode, ref in uploaded.items():
        request.states[vnode].CopyFrom(ref)
        request.states[vnode].holders.extend(p for p in replicators if p not in ref.holders)
    for commit in inherited_commits(request.inherited):
        for vnode, ref in inherited_refs[commit.step].items():
            commit.states[vnode].CopyFrom(ref)
    others = [peer for peer in candidates if peer != chosen]
    info = await _submit(session, info, request, [chosen, *others[: ORCHESTRATORS_TRIED - 1]])
    if replicators:
        await _replicate_in_background(session, network_id, list(uploaded.values()), replicators)
    return info


async def members_for(
    session: Session, policy: Policy, graph: CompiledGraph
) -> list[gossip_pb2.MemberRecord]:
    """The live members that may orchestrate a new network, and hold its log and states.

    Raises:
        UsageError: too few trusted nodes are online.
    """
    alive = await session.live_member_records()
    members = [record for record in alive if record.grpc_targets and policy.may_store(record)]
    if trusted := policy.trusted:
        if len(members) < majority(trusted):
            away = sorted({*trusted} - {record.peer_id for record in members})
            raise UsageError(
                f"{policy.name} needs {majority(trusted)} of its {len(trusted)} trusted nodes "
                f"online, but has {len(members)}: start {', '.join(map(short, away))}"
            )
    elif not members and await session.hosting():
        raise UsageError(
            "all hosting peers work only for their community: join it with its link, or start "
            "a node with `p2pnet join`"
        )
    return members


def _upload_untrusted(
    session: Session,
    states: States,
    kept: Mapping[str, common_pb2.BlobRef],
    manifest: common_pb2.Signed,
) -> tuple[States, Mapping[str, common_pb2.BlobRef]]:
    """Moves the `kept` states that no trusted node holds to those that are uploaded."""
    refs = on_trusted_nodes(kept, records_pb2.Manifest.FromString(manifest.payload))
    held = {vnode: ref for vnode, ref in refs.items() if ref.holders}
    more = {v: partial(session.fetch, ref, "") for v, ref in kept.items() if v not in held}
    return {**more, **states}, held


async def check_fit(
    session: Session, graph: CompiledGraph, kept: Mapping[str, common_pb2.BlobRef]
) -> str:
    """Raises NoRoomError, or returns a warning if the network fits only without its kernels."""
    digests = {vnode: ref.digest for vnode, ref in kept.items()}
    plan = await auto_settings.plan(session, graph, graph.batch_max, states=digests)
    if ("error" in plan or plan.get("kernel_warning")) and await unload_idle(session):
        plan = await auto_settings.plan(session, graph, graph.batch_max, states=digests)
    if "error" in plan:
        error = NoRoomError(refusal_text(graph.name, plan["error"]))
        error.graph = graph
        raise error
    return str(plan.get("kernel_warning", ""))


async def _share(
    session: Session, network_id: str, states: Sequence[common_pb2.BlobRef], alive: Sequence[str]
) -> None:
    """Tells holders that a new network needs these states too, as the old one may end soon."""

    async def notify(holder: str) -> None:
        for state in states:
            if holder in state.holders:
                ref = common_pb2.BlobRef(digest=state.digest, size_bytes=state.size_bytes)
                await session.has_blob(holder, ref, network_id=network_id, provisional=True)

    with suppress(TimeoutError):  # the other holders learn it from the network's log
        async with asyncio.timeout(SHARE_TIMEOUT_S):
            await ask_each(alive, notify)


async def _submit(
    session: Session,
    info: NetworkInfo,
    request: orchestrator_pb2.SubmitRequest,
    candidates: Sequence[str],
) -> NetworkInfo:
    problem: P2PNetError | None = None
    for peer_id in candidates:
        if problem is not None:
            logger.warning("asking %s to orchestrate %s: %s", short(peer_id), info.name, problem)
        try:
            reply = await session.call(peer_id, request, timeout_s=SUBMIT_TIMEOUT_S)
            raise_refusal(reply)
            return replace(info, orchestrator=peer_id, term=reply.term)
        except UnreachableError as error:
            problem = error
        except RefusedError as error:
            if error.code == common_pb2.REFUSAL_CODE_STALE_TERM:
                # An earlier candidate, or its successor, has already claimed the network.
                status = await session.status(info)
                return replace(info, orchestrator=status.orchestrator, term=status.term)
            if not is_not_orchestrator(error.code):
                if request.states and error.code != common_pb2.REFUSAL_CODE_BUSY:
                    await reclaim(session, info.network_id, _holders(request.states))
                raise UsageError(refusal_text(info.name, str(error))) from None
            problem = error
    assert problem is not None
    if isinstance(problem, RefusedError):
        raise UsageError(f"{info.name} cannot be placed: {problem}")
    raise problem


async def _candidates(
    session: Session, name: str, alive: Sequence[str], wanted: str, terms: Terms
) -> list[str]:
    if not alive:
        raise UsageError(
            "no peer of the swarm can be reached: check the bootstrap list, or start a node "
            "with `p2pnet join`"
        )
    if wanted:
        if terms.allow and wanted not in terms.allow:
            raise UsageError(f"the chosen orchestrator {wanted} is not in the list of allowed ones")
        # Include it even if it is not a known member, as our membership may be outdated.
        return terms.candidates(list(dict.fromkeys([*alive, wanted])), name, wanted)
    info = await session.info()
    return terms.candidates(alive, name, info.peer_id)


async def _describe_first(
    session: Session, candidates: Sequence[str], wanted: str
) -> tuple[str, str]:
    """Returns the first candidate that answers, and the URL of its store."""
    problem: RemoteError | None = None
    for peer_id in candidates[:ORCHESTRATORS_TRIED]:
        try:
            return peer_id, (await describe(session, peer_id)).state_url
        except RemoteError as error:
            problem = error
            if wanted:
                break
    assert problem is not None
    raise problem


async def _store_states(
    session: Session,
    manifest: common_pb2.Signed,
    states: States,
    hosting: Sequence[gossip_pb2.MemberRecord],
    state_url: str,
    *,
    guarded: bool,
    copies: int = INITIAL_COPIES,
    stored: Callable[[str], object] = lambda vnode: None,
) -> dict[str, common_pb2.BlobRef]:
    """Uploads each initial state to the first `copies` members that have room for it.

    `guarded` means that the owner restricts who may download the states.
    """
    if not states:
        return {}
    # If this machine cannot reach the store, upload to peers, which hosts fall back on.
    store = state_url and store_exists(state_url) and open_state(state_url, BLOBS_BYTES_MAX)
    willing = [record.peer_id for record in hosting]
    refs: dict[str, common_pb2.BlobRef] = {}
    upload = StateUpload(session, manifest, guarded=guarded)
    for vnode in sorted(states):
        found = states[vnode]  # possibly read only now, since all states may not fit in memory
        if isinstance(found, LazyState):
            data, digest, size_bytes = b"", found.ref.digest, found.ref.size_bytes
        else:
            data = found if isinstance(found, bytes) else await found()
            digest, size_bytes = sha256(data), len(data)
        ref = refs[vnode] = common_pb2.BlobRef(digest=digest, size_bytes=size_bytes)
        if store:
            assert not isinstance(found, LazyState), "a community's states are on peers"
            await asyncio.to_thread(store.put, data, ref.digest.hex())
            stored(vnode)
            continue
        why, is_full = "", False
        for holder in willing[: copies + INITIAL_COPIES]:
            is_held = False
            if isinstance(found, LazyState) and not (is_held := await upload.offer(holder, found)):
                data = data or await found.read()
            try:
                if not is_held:
                    await upload.send(holder, ref, data)
            except RemoteError as error:
                why = f"peer {short(holder)}: {error}"
                is_full = getattr(error, "code", 0) == common_pb2.REFUSAL_CODE_NO_MEMORY
                if is_full:
                    why += "; members contribute more with `p2pnet join --disk`"
                willing.remove(holder)  # its disk may be full, so use other members from now on
                continue
            ref.holders.append(holder)
            if len(ref.holders) == copies:
                break
        if not ref.holders:
            if is_full and len(refs) > 1:  # free their disks again
                await reclaim(session, network_id_of(manifest), _holders(refs))
            raise UnreachableError(f"no peer could store the weights of {vnode}: {why}")
        stored(vnode)
    return refs


async def _find_replicators(
    session: Session, network_id: str, peers: Sequence[str], copies: int
) -> list[str]:
    """Returns the first peers that agree to replicate the states themselves, possibly none."""
    found = await ask_each(
        peers[: 2 * copies], lambda peer: _ask_to_replicate(session, peer, network_id, (), ())
    )
    return [peer for peer in peers if found.get(peer)][: copies - 1]


async def _replicate_in_background(
    session: Session, network_id: str, states: Sequence[common_pb2.BlobRef], peers: Sequence[str]
) -> None:
    """Starts chain replication: the first peer fetches the states, and the next from it."""
    for number, peer_id in enumerate(peers, start=1):
        try:
            if await _ask_to_replicate(session, peer_id, network_id, states, peers[number:]):
                return
        except RemoteError as error:
            logger.info("peer %s does not replicate the states: %s", short(peer_id), error)


async def _ask_to_replicate(
    session: Session,
    peer_id: str,
    network_id: str,
    states: Sequence[common_pb2.BlobRef],
    then: Sequence[str],
) -> bool:
    request = data_pb2.StoreStatesRequest(network_id=network_id, states=states, next=then)
    reply = await session.call(peer_id, request, timeout_s=DESCRIBE_TIMEOUT_S)
    return not reply.HasField("refusal")


def new_manifest(
    owner: KeyPair,
    graph: CompiledGraph,
    terms: Terms,
    *,
    log_replicas: Sequence[str],
    state_url: str,
    now_ms: int,
    nonce: bytes,
    owner_node: str = "",
) -> common_pb2.Signed:
    """Signs the manifest of a new network, whose log is on `log_replicas` or at `state_url`."""
    limits = records_pb2.Limits(
        hosts_min=terms.hosts_min,
        hosts_max=terms.hosts_max,
        claims_max=terms.claims_max,
        expires_at_ms=now_ms + round(terms.expires_in_s * 1000) if terms.expires_in_s else 0,
    )
    manifest = records_pb2.Manifest(
        owner=owner.public_key,
        name=graph.name,
        spec_digest=graph.digest,
        any_orchestrator=not terms.allow,
        orchestrators=sorted(dict.fromkeys(terms.allow)),
        created_at_ms=now_ms,
        nonce=b"" if terms.pin else nonce,
        pin=terms.pin,
        micro_batches=graph.micro_batches,
        compute_threads=1,
        log_replicas=() if state_url else sorted(log_replicas),
        state_url=state_url,
        limits=limits if limits.ByteSize() else None,
        community=terms.community,
        generation=terms.generation,
        predecessors=terms.predecessors,
        owner_node=owner_node,
    )
    return owner.sign(MANIFEST, manifest.SerializeToString(deterministic=True))
