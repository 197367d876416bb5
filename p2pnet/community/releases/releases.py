"""Creates and verifies releases: the weights of one commit, as a frozen network."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping, Sequence
from dataclasses import replace

from p2pnet.base.keys import KeyPair, sha256, short
from p2pnet.base.tasks import cancel_all
from p2pnet.client import names, submission
from p2pnet.client.log_reading import history_of
from p2pnet.client.networks import has_guarded_states
from p2pnet.client.provenance import check_not_withdrawn, inheritance_from
from p2pnet.client.release_checks import (
    check_digest,
    check_states,
    committed,
    digest_of,
    frozen_graph,
)
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.data.labels import NAMELESS
from p2pnet.errors import ForgedError, NotFoundError, UsageError
from p2pnet.graph.adapters import adapters_of
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.compiler import from_json
from p2pnet.graph.frozen_graphs import frozen, merged_format, merged_graph
from p2pnet.graph.spec import with_access
from p2pnet.inspection.job_json import accuracy_of
from p2pnet.language.adapters import frozen_states
from p2pnet.language.export.base_model import named
from p2pnet.language.export.frozen_network import Merge
from p2pnet.language.export.released_adapter import ReleasedAdapter, prepare_adapter
from p2pnet.language.import_export import files_of
from p2pnet.language.models.config_json import CONFIG
from p2pnet.log.frozen import States, states_digest
from p2pnet.log.jobs import best_of
from p2pnet.log.scores import comparable_scores, score_of
from p2pnet.log.unverified_updates import caught_text, unverified_of
from p2pnet.log.verdicts import quarantine_ends
from p2pnet.records.access import Access
from p2pnet.records.charter import content_of
from p2pnet.records.community import Community
from p2pnet.records.manifest import Terms, community_of, open_manifest, pin_of
from p2pnet.training.quality.reply_cache import ReplyCache
from p2pnet.v1.log_pb2 import JobScore
from p2pnet.v1.records_pb2 import Pin, Release

logger = logging.getLogger(__name__)


async def release(
    session: Session,
    owner: KeyPair,
    network: NetworkInfo,
    step: int,
    access: Mapping[str, object],
    name: str = "",
    allow: Sequence[str] = (),
) -> Release:
    """Creates a frozen network from the weights committed at a step, unless it already exists.

    An adapter is merged into its base weights, and also kept for `export`.

    Args:
        step: 0 for the weights of a frozen network.
        access: who may use the release, as in a spec.
        name: by default the network's name plus `-STEP`.
        allow: the peers that may orchestrate it; by default those that may orchestrate `network`.

    Raises:
        NotFoundError: peers no longer keep that commit. The message lists those that they keep.
        UsageError: a different network has that name, the swarm is too small, or the weights have
            learned withdrawn data.
    """
    status = await session.status(network)
    graph = from_json(status.graph)
    _, states = await committed(session, network, graph, step or None)
    name, allow = name or f"{network.name}-{step}", sorted(set(allow)) or _orchestrators(network)
    made = Release(name=name, step=step, of=network.network_id)
    if community_of(network.manifest) and (score := await _score(session, network, graph, step)):
        made.score.CopyFrom(score)
    made.unverified_updates = await _review_unverified(session, network, step)
    inherited = await inheritance_from(session, network, "released", step)
    taken = f"there is another network {name!r} already: choose another name with --as"
    if (known := await session.look_up(name)) is not None:
        made.network_id, made.content = known.network_id, _content(known)
        if allow and _orchestrators(known) != allow:
            raise UsageError(taken)
        merge = await _merge_for(session, known, network, graph, states)
        made.model_digest = await _digest_for(session, known, merge)
        if not made.model_digest:
            raise UsageError(taken)
        try:
            await _verify_new(session, made, graph, await _merged_pin(merge))
        except ForgedError:
            raise UsageError(taken) from None
        return made
    if adapters_of(graph):
        merge = Merge(session, network, graph, states, inherited=inherited)
        shared = await merge.shared_states()
        await submission.check_fit(session, merged_graph(graph, name), shared)  # merging is slow
        known = await _submit_merged(merge, owner, name, access, allow)
        pin = await _pin_of(merge)
    else:
        guarded = has_guarded_states(status, graph)
        new, kept = await frozen_states(session, network, graph, states, guarded=guarded)
        digests = {vnode: states[vnode].digest for vnode in (*new, *kept)}
        digests |= {vnode: sha256(data) for vnode, data in new.items() if isinstance(data, bytes)}
        pin = Pin(
            states_digest=states_digest(digests),
            model_digest=await digest_of(session, network, states),
        )
        known = await submission.submit(
            session, with_access(frozen(graph, name), access), owner, new,
            terms=Terms(tuple(allow), pin=pin), kept=kept, kept_in=network.state_url,
            state_url=network.state_url or None, inherited=inherited,
        )  # fmt: skip
    made.model_digest = pin.model_digest
    made.network_id, made.content = known.network_id, _content(known)
    await _verify_new(session, made, graph, pin)
    labels = await names.find(session, network, graph)
    if labels != NAMELESS:
        await names.keep(session, known.network_id, owner, labels)
    return made


async def _submit_merged(
    merge: Merge, owner: KeyPair, name: str, access: Mapping[str, object], allow: Sequence[str]
) -> NetworkInfo:
    """Uploads the adapter's copy for `export` while the processor merges."""
    files = await merge.files(name)
    adapter, upload = await prepare_adapter(merge, owner)
    files = files if adapter is None else adapter.added_to(files)
    uploads = [] if upload is None else [asyncio.ensure_future(upload())]
    try:
        terms = Terms(tuple(allow), pin=await merge.pin())
        return await merge.submit(owner, name, access, terms, files=files, uploads=uploads)
    finally:
        await cancel_all(uploads)


async def latest_step(session: Session, network: NetworkInfo) -> int:
    """Returns the last commit's step; 0 for a frozen network. Raises UsageError if untrained."""
    if not from_json((await session.status(network)).graph).trainable:
        return 0
    if step := int((await session.commit(network)).step):
        return step
    raise UsageError(f"{network.name} has no trained weights to release: `p2pnet train` it first")


async def best_step(session: Session, network: NetworkInfo) -> int:
    """Returns the kept step with the best score, or else the latest. Raises as `latest_step`."""
    history = await history_of(session, network)
    scores = comparable_scores(history)
    if (best := best_of(scores)) is None:
        step = await latest_step(session, network)
        logger.warning(
            "the last job of %s has no validation score, so its latest weights count as the best",
            network.name,
        )
        return step
    kept = best_of(score for score in scores if score.step in history.restorable) or best
    if kept.step != best.step:
        logger.warning(
            "%s scored best at step %d, with a validation loss of %.4f, but no longer keeps those "
            "weights: step %d, with %.4f, is the best that is left",
            network.name, best.step, best.loss, kept.step, kept.loss,
        )  # fmt: skip
    return int(kept.step)


async def check_proposed(
    session: Session, proposed: Release, community: Community | None = None
) -> None:
    """Verifies a release before a governor signs it, including its origin if peers still keep it.

    Raises:
        ForgedError: the release differs from what the proposal states.
        RefusedError: this user may not download its weights.
        NotFoundError: there is no such network.
    """
    trained, graph = await session.look_up(proposed.of), None
    merge, why_unverified = None, "the network that was trained is gone"
    if trained is not None:
        graph = from_json((await session.status(trained)).graph)
        try:
            _, states = await committed(session, trained, graph, proposed.step or None)
        except NotFoundError as error:
            why_unverified = str(error)
        else:
            merge = await _merge_for(
                session, await _find_new(session, proposed), trained, graph, states
            )
    released = await _verify_new(session, proposed, graph, await _merged_pin(merge))
    if community is not None:
        _check_community(community, released, proposed)
        await check_not_withdrawn(session, released, "released")
    if proposed.HasField("score"):
        logged = trained and graph and await _score(session, trained, graph, proposed.step)
        if logged != proposed.score:
            raise ForgedError(
                f"the release {proposed.name} claims a validation score that is not in the trained "
                "network's log: `p2pnet object` to it"
            )
    if trained is None or merge is None:
        logger.warning(
            "%s has the proposed digest, but an unverified origin: %s",
            proposed.name,
            why_unverified,
        )
        return
    if proposed.unverified_updates != await _review_unverified(session, trained, proposed.step):
        raise ForgedError(
            f"the release {proposed.name} misstates how many of its updates are unverified: "
            "`p2pnet object` to it"
        )
    digest = await _digest_for(session, released, merge)
    if not digest or digest != proposed.model_digest:
        raise ForgedError(
            f"the release {proposed.name} does not have the weights of {trained.name} after step "
            f"{proposed.step}: `p2pnet object` to it"
        )


async def check_kept(session: Session, charter_id: str, number: int) -> None:
    """Verifies a release before governors roll back to it; raises NotFoundError if it is pruned."""
    network = await session.find(f"{charter_id}@v{number}")
    await check_not_withdrawn(session, network, "released again")
    await verify(session, network)


def _check_community(community: Community, released: NetworkInfo, proposed: Release) -> None:
    """Raises ForgedError unless the release's `content` pins its weights, wherever it moves."""
    signed = released.manifest
    pin = signed and pin_of(open_manifest(signed))
    is_pinned = pin and proposed.content and pin.model_digest == proposed.model_digest
    is_named = released.name == proposed.name
    if not (signed and is_pinned and is_named and community.runs_release(signed, proposed)):
        raise ForgedError(
            f"the release {proposed.name} is not pinned to its weights on the trusted nodes: "
            "`p2pnet object` to it"
        )


def _content(release: NetworkInfo) -> bytes:
    """Returns `Release.content`; empty outside a community, where releases never move."""
    if release.manifest is None or not community_of(release.manifest):
        return b""
    return content_of(open_manifest(release.manifest))


async def _score(
    session: Session, network: NetworkInfo, graph: CompiledGraph, step: int
) -> JobScore | None:
    """Returns a commit's validation score; without counts unless the network classifies."""
    score = score_of(await history_of(session, network), step)
    if score is not None and accuracy_of(graph, score.correct, score.answers) is None:
        return JobScore(step=step, loss=score.loss)
    return score


async def _review_unverified(session: Session, network: NetworkInfo, step: int) -> int:
    """Counts a commit's unverified updates, and warns of those whose authors were quarantined."""
    if not step or not community_of(network.manifest):
        return 0
    history = await history_of(session, network)
    commit = history.restorable.get(step)
    if commit is None:
        raise NotFoundError(
            f"{network.name} no longer keeps the commit of step {step}: see `p2pnet revert "
            f"{network.name} --list`"
        )
    for peer in quarantine_ends(history.verdicts):
        if (entry := unverified_of(commit, peer)) is not None:
            logger.warning("%s", caught_text(network.name, short(peer), entry, history.earlier))
    return sum(entry.updates for entry in commit.unverified)


async def verify(
    session: Session,
    network: NetworkInfo,
    of: CompiledGraph | None = None,
    computed: Pin | None = None,
) -> None:
    """Raises ForgedError unless a release is frozen, has the signed digest and `of`'s layers.

    If it has the states whose digests this client has `computed`, they are not read again.
    """
    graph = await frozen_graph(session, network)
    if of is not None and not await _has_layers(session, graph, of):
        raise ForgedError(
            f"the release {network.name} has other layers than {of.name}: `p2pnet object` to it"
        )
    _, states = await committed(session, network, graph)
    digests = {vnode: ref.digest for vnode, ref in states.items()}
    if computed is not None and computed.states_digest == states_digest(digests):
        check_digest(network, computed.model_digest)
    else:
        await check_states(session, network, states)


async def _verify_new(
    session: Session, made: Release, of: CompiledGraph | None, computed: Pin | None = None
) -> NetworkInfo:
    """Like `verify`, for a release that is not in a charter yet; returns its network."""
    network = await _find_new(session, made)
    await verify(session, replace(network, release=made), of, computed)
    return network


async def _find_new(session: Session, made: Release) -> NetworkInfo:
    network = await session.look_up(made.network_id)
    if network is None:
        raise NotFoundError(
            f"no online peer has the release {made.name}, so it cannot be verified: try again "
            "when its hosts are back"
        )
    return network


async def _merge_for(
    session: Session,
    release: NetworkInfo,
    trained: NetworkInfo,
    graph: CompiledGraph,
    states: States,
) -> Merge:
    """The merge of a commit with which an existing release is compared."""
    released = from_json((await session.status(release)).graph)
    return Merge(session, trained, graph, states, _format_of(released, graph))


def _format_of(release: CompiledGraph, trained: CompiledGraph) -> str:
    """`Merge.weights` for a release. Before 0.8.0, that of int4 weights was int8 throughout."""
    return "int8" if (trained.weights, release.weights) == ("int4", "int8") else ""


async def _merged_pin(merge: Merge | None) -> Pin | None:
    return await _pin_of(merge) if merge is not None and adapters_of(merge.graph) else None


async def _pin_of(merge: Merge) -> Pin:
    """Merges only if this user has not done so before, as for `--compare-only`."""

    async def merged() -> list[int]:
        return list((await merge.pin()).SerializeToString())

    cache = await asyncio.to_thread(ReplyCache.named, merge.session.reply_cache, "merges")
    states = states_digest({vnode: ref.digest for vnode, ref in merge.states.items()})
    weights = merged_format(merge.graph, merge.weights)
    pin = await cache.get([merge.graph.to_json().decode(), states.hex(), weights], merged)
    await asyncio.to_thread(cache.save)
    return Pin.FromString(bytes(pin))


def _is_merged(release: CompiledGraph, trained: CompiledGraph) -> bool:
    """Earlier versions released an adapter beside its base weights."""
    return bool(adapters_of(trained)) and not adapters_of(release)


async def _digest_for(session: Session, release: NetworkInfo, trained: Merge) -> str:
    """Returns the digest that a release of this commit must have; "" if it has another adapter."""
    graph = from_json((await session.status(release)).graph)
    if not _is_merged(graph, trained.graph):
        return await digest_of(session, trained.network, trained.states)
    adapter = ReleasedAdapter.of(await files_of(session, graph))
    if adapter is not None and not await adapter.is_from(trained):
        return ""
    return (await _pin_of(trained)).model_digest


async def _has_layers(session: Session, release: CompiledGraph, trained: CompiledGraph) -> bool:
    if not _is_merged(release, trained):
        return _layers(release) == _layers(trained)
    merged = merged_graph(trained, release.name, _format_of(release, trained))
    if _layers(release) != _layers(replace(merged, tokenizer=release.tokenizer)):
        return False
    files = named(await files_of(session, trained), release.name)
    found = await files_of(session, release)
    adapter = ReleasedAdapter.of(found) if CONFIG in files else None
    return found == (files if adapter is None else adapter.added_to(files))


def _layers(graph: CompiledGraph) -> CompiledGraph:
    """Strips a graph to what a release shares with the network that it was made from."""
    return with_access(frozen(graph, "release"), Access().shown())


def _orchestrators(network: NetworkInfo) -> list[str]:
    """Returns the peers that may orchestrate a network; empty for any peer."""
    return [] if network.manifest is None else list(open_manifest(network.manifest).orchestrators)
