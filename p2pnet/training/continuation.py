"""Decides whether a community's new adapter continues that of its current release.

A job that adds a few examples to it is several times cheaper than one that teaches the base model
all of them. But errors add up, and weights keep what has left the data. So an adapter starts from
the base model whenever an example is gone, and once the data has grown by enough to matter.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import partial

from p2pnet.base.keys import KeyPair
from p2pnet.base.text import counted
from p2pnet.client.connection import RetryBudget
from p2pnet.client.log_reading import history_of
from p2pnet.client.provenance import inheritance_from, withdrawn_provenance
from p2pnet.client.release_checks import committed
from p2pnet.client.releases import find_release
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.client.withdrawals import with_withdrawals
from p2pnet.errors import NotFoundError, RefusedError, UnreachableError, UsageError
from p2pnet.graph.adapters import Adaptation, adapters_of
from p2pnet.graph.community_presets import preset_adaptation
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.compiler import from_json
from p2pnet.graph.training_mode import mode_of
from p2pnet.hops.tensors import Array
from p2pnet.log.history import History
from p2pnet.log.unverified_updates import unverified_of
from p2pnet.log.verdicts import quarantine_ends
from p2pnet.training.data.new_examples import changes_since
from p2pnet.training.data.training_data import TrainingData
from p2pnet.training.fine_tuning import BaseModel, FineTuning
from p2pnet.training.jobs import terms_of
from p2pnet.training.recipe import ADDED_SHARE_MAX
from p2pnet.training.small_jobs import continued_recipe_for, has_recipe, is_by_recipe, recipe_for
from p2pnet.v1.log_pb2 import Commit, Continuation, UnverifiedUpdates
from p2pnet.v1.records_pb2 import Release

logger = logging.getLogger(__name__)

NAME_FREE_S = 180.0  # well over the TTL of a cancelled network's records


class _NotContinuedError(Exception):
    """Says why an adapter starts from the base model."""


@dataclass(frozen=True, slots=True)
class ContinuedAdapter:
    """A release's adapter, with which a new one begins.

    Attributes:
        weights: by VNODE.NAME.
        commit: the one that was released.
    """

    terms: Continuation
    release: NetworkInfo
    weights: Mapping[str, Array]
    commit: Commit

    async def submit(
        self,
        session: Session,
        owner: KeyPair,
        base: NetworkInfo,
        model: BaseModel,
        settings: Adaptation,
    ) -> NetworkInfo:
        """Creates the new adapter. It inherits what the release has learned, and from whom.

        Raises:
            UsageError: as for any adapter, or the release's data has just been withdrawn.
        """
        from p2pnet.language.adapters import adapt, adapter_states

        inherited = await inheritance_from(session, self.release, "continued")
        assert inherited is not None
        inherited.provenance.continued.CopyFrom(self.terms)
        inherited.unverified.extend(  # from step 0, so that no revert seems to remove them
            UnverifiedUpdates(peer_id=each.peer_id, updates=each.updates)
            for each in self.commit.unverified
        )
        states = partial(adapter_states, weights=self.weights)
        return await adapt(session, owner, base, model.graph, settings, states, inherited)


async def adapter_to_continue(
    session: Session,
    model: BaseModel,
    settings: Adaptation,
    request: FineTuning,
    data: TrainingData,
) -> ContinuedAdapter | None:
    """What a new adapter begins with; None for the base model. Logs which, if there is a choice."""
    community = await session.community()
    if community is None or not (release := community.release) or not release.step:
        return None
    graph = model.adapted(preset_adaptation(community, model.graph, settings))
    if await session.look_up(graph.name) or not await _is_usual_job(session, graph, request, data):
        return None
    trained = await session.look_up(release.of, ended=True)
    log = trained and await history_of(session, trained)
    if log and not _has_base(log, model):
        return None
    try:
        if not log:
            raise _NotContinuedError(f"the network in which {release.name} was trained is gone")
        if (found := await find_release(session, release, community)) is None:
            raise _NotContinuedError(f"no online peer has {release.name}")
        if await withdrawn_provenance(session, found):
            raise _NotContinuedError(f"{release.name} has learned data that was withdrawn")
        commit = _finished_commit(log, release)
        terms, new = await _terms(session, graph, request, data, log, release.name)
        weights = await _weights(session, graph, replace(found, release=release))
    except _NotContinuedError as why:
        logger.warning("%s starts from %s, since %s", graph.name, model.graph.name, why)
        return None
    logger.warning(
        "%s continues the adapter of %s, with %s: --again starts from %s instead",
        graph.name, release.name, counted(new, "new example"), model.graph.name,
    )  # fmt: skip
    return ContinuedAdapter(terms, found, weights, commit)


async def interrupted_continuation(
    session: Session, name: str
) -> tuple[NetworkInfo, History] | None:
    """The adapter of this name, if it continues a release's, and its first job is unfinished.

    None while that job runs, or once the current release was made from it.
    """
    community = await session.community()
    if community is None or (network := await session.look_up(name)) is None:
        return None
    log = await history_of(session, network)
    if log.genesis is None or not log.genesis.inherited.provenance.HasField("continued"):
        return None
    if community.release and community.release.of in network.lineage:
        return None
    if (job := log.job) and (job.is_unfinished or job.begin.after_step or job.is_done):
        return None
    return network, log


async def check_resumable(session: Session, log: History, data: TrainingData) -> None:
    """Raises UsageError unless `data` has all that an `interrupted_continuation` has learned."""
    assert log.genesis is not None
    graph, terms = from_json(log.genesis.graph), log.genesis.inherited.provenance.continued
    has_trained = log.commit is not None and log.commit.step > 0
    learned = log.job.begin.dataset if log.job and has_trained else terms.dataset
    try:
        if not (await changes_since(session, graph, data, learned)).has_lost_any:
            return
        why = "has learned examples that the data no longer has"
    except (NotFoundError, RefusedError):
        why = "what it has learned is no longer stored"
    raise UsageError(
        f"{graph.name} began with the adapter of {terms.release}, and {why}: start from the base "
        "model with --again (in Python, resume=False)"
    )


async def wait_for_name(session: Session, name: str) -> None:
    """Waits until a cancelled network's DHT records have expired, so that its name is free."""
    patience = RetryBudget(f"the name {name} to become free", NAME_FREE_S)
    while await session.look_up(name):
        await patience.wait(UnreachableError("peers still know the cancelled network"))


async def _is_usual_job(
    session: Session, graph: CompiledGraph, request: FineTuning, data: TrainingData
) -> bool:
    """Whether it trains on the mix, and leaves its length and rehearsal to the recipe."""
    options = request.options_for(graph)
    if not has_recipe(graph, terms_of(**options)) or not is_by_recipe(options):
        return False
    community = await session.community()
    assert community is not None
    mix = (await with_withdrawals(session, community)).mix
    return all(part.stored_name in mix and not part.is_sliced for part, _ in data.parts)


def _has_base(log: History, model: BaseModel) -> bool:
    """Whether a network is an adapter of this model, with its chat template."""
    assert log.genesis is not None
    graph, states = from_json(log.genesis.graph), log.genesis.states
    base = {vnode: ref.digest for vnode, ref in states.items() if graph.is_frozen(vnode)}
    weights = {vnode: base[vnode] for vnode in base if graph.node(vnode).param_shapes}
    is_same = graph.tokenizer == model.graph.tokenizer and weights.items() <= model.states.items()
    return is_same and bool(adapters_of(graph))


def _finished_commit(log: History, release: Release) -> Commit:
    """The released commit, if its only job has learned its facts, and no caught peer's updates."""
    assert log.genesis is not None
    job, commit = log.job, log.restorable.get(release.step)
    if not (
        job and commit and job.is_done
        and (job.begin.after_step, job.last_step) == (0, release.step)
        and job.begin.HasField("facts")
        and job.begin.rehearsal.keeps_base == log.genesis.inherited.provenance.HasField("continued")
    ):  # fmt: skip
        raise _NotContinuedError(f"{release.name} is not the result of one default job on facts")
    if any(unverified_of(commit, peer) for peer in quarantine_ends(log.verdicts)):
        raise _NotContinuedError(f"{release.name} has unverified updates of a quarantined machine")
    return commit


async def _terms(
    session: Session,
    graph: CompiledGraph,
    request: FineTuning,
    data: TrainingData,
    log: History,
    name: str,
) -> tuple[Continuation, int]:
    """Compares the data with that of a release's job. Also returns the number of new examples."""
    assert log.genesis is not None
    assert log.job is not None
    batch_size = request.options.get("batch_size") or mode_of(graph).default_batch_size
    recipe = await recipe_for(session, graph, data, batch_size)
    if recipe is None or len(recipe.facts) < len(data.parts):
        raise _NotContinuedError("the mix has other data than facts")
    try:
        changes = await changes_since(session, graph, data, log.job.begin.dataset)
    except (NotFoundError, RefusedError):
        raise _NotContinuedError(f"the data of {name} is no longer stored, or too large") from None
    if changes.has_lost_any:
        raise _NotContinuedError(f"{name} has learned examples that the mix no longer has")
    if not changes.new_count:
        raise _NotContinuedError(f"the mix has no examples that are new to {name}")
    before = log.genesis.inherited.provenance.continued
    terms = Continuation(
        release=name,
        dataset=log.job.begin.dataset,
        first_examples=before.first_examples or changes.taught_count,
        added_examples=before.added_examples + changes.new_count,
    )
    if terms.added_examples > ADDED_SHARE_MAX * terms.first_examples:
        raise _NotContinuedError(
            f"{counted(terms.added_examples, 'example')} would be added to the "
            f"{terms.first_examples:,} of the last such job, which is over {ADDED_SHARE_MAX:.0%}"
        )
    if await continued_recipe_for(session, graph, data, changes, batch_size) is None:
        raise _NotContinuedError("with this data, continuing the last adapter would save little")
    return terms, changes.new_count


async def _weights(
    session: Session, graph: CompiledGraph, release: NetworkInfo
) -> dict[str, Array]:
    """A release's adapter, if `graph` has one of its shape."""
    from p2pnet.language.export.released_adapter import ReleasedAdapter
    from p2pnet.language.import_export import files_of

    released = from_json((await session.status(release)).graph)
    try:
        if (adapter := ReleasedAdapter.of(await files_of(session, released))) is None:
            raise NotFoundError("it has kept none")
        _, states = await committed(session, release, released)
        weights = await adapter.weights(session, release, states)
    except (NotFoundError, RefusedError):
        raise _NotContinuedError(f"you cannot download the adapter of {release.name}") from None
    nodes = list(adapters_of(graph).values())
    shapes = {
        f"{node.id}.{name}": tuple(shape)
        for node in nodes
        for name, shape in node.param_shapes.items()
    }
    has_shapes = shapes == {name: array.shape for name, array in weights.items()}
    if not has_shapes or nodes[0].config["alpha"] != adapter.alpha:
        raise _NotContinuedError(f"the adapter of {release.name} has other settings")
    return weights
