"""Chooses and checks a job's data in a community: its training mix, or a governor's own data."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from dataclasses import replace

import numpy as np

from p2pnet.base.keys import KeyPair, peer_id_of, short
from p2pnet.client import datasets
from p2pnet.client.session import Session
from p2pnet.client.withdrawals import with_withdrawals, withdrawal_table
from p2pnet.data.arrays import Array, Samples
from p2pnet.data.datasets import sample_order
from p2pnet.data.fitting import reads_tokens
from p2pnet.data.label_spellings import has_several_spellings
from p2pnet.data.labels import Names
from p2pnet.data.mixtures import MIXED_MAX, weighted_rows
from p2pnet.data.stored_records import holds_records
from p2pnet.data.token_shards import holds_tokens
from p2pnet.errors import UnreachableError, UsageError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.records.community import Community
from p2pnet.records.datasets import OpenDataset
from p2pnet.records.excerpts import original_of
from p2pnet.records.withdrawals import suspended_authors
from p2pnet.training.data.training_data import MEM_SCHEME, TrainingData

logger = logging.getLogger(__name__)


async def mix_references(session: Session, action: str = "training on") -> list[str]:
    """Returns the community's training mix as references for `--data`, and logs what it has.

    Raises:
        UsageError: there is no community, or its mix is empty.
        UnreachableError: no online trusted node has one of the datasets.
    """
    if not isinstance(community := await session.policy(), Community):
        raise UsageError("name the data to train on, since only a community has a training mix")
    table = await withdrawal_table(session, community)
    held, statuses = await datasets.held_by_trusted(session, community)
    if not (mix := replace(community, replaced=table.replaced).mix):
        raise UsageError(
            f"the training mix of {community.name} is empty: `p2pnet propose --add-data DATASET` "
            "adds to it, and a governor can name other data with --data"
        )
    if missing := [name for name in mix if name not in held]:
        raise UnreachableError(
            f"no online trusted node has the dataset {missing[0]} of the training mix: wait for "
            f"one that has, or `p2pnet propose --remove-data {missing[0]}`"
        )
    suspended = suspended_authors(table, community.release_id)
    left_out = [name for name in mix if original_of(held[name][0], statuses).author in suspended]
    for name in left_out if len(left_out) < len(mix) else ():
        logger.warning(
            "%s stays out until the next release, since withdrawals of its author's data have "
            "deleted that of two jobs", held[name][0].about.name or name,
        )  # fmt: skip
        del mix[name]
    shown = [
        f"{held[name][0].about.name or name}{_weight_text(weight)} ({name[:8]})"
        for name, weight in mix.items()
    ]
    logger.warning("%s the mix of %s: %s", action, community.name, ", ".join(shown))
    return references_of(mix)


def references_of(mix: Mapping[str, float]) -> list[str]:
    """The references for `--data` of some weights by dataset id."""
    return [f"{MEM_SCHEME}{name}{_weight_text(weight)}" for name, weight in mix.items()]


def _weight_text(weight: float) -> str:
    return "" if weight == 1 else f"#weight={weight}".removesuffix(".0")


async def check_sources(
    session: Session, community: Community, user: KeyPair, data: TrainingData, graph: CompiledGraph
) -> None:
    """Raises UsageError unless the user may start a job on this data. Nothing is uploaded yet.

    Mixing, slicing and tokenizing make a new dataset, which counts only if a governor registers it.
    """
    is_ready = False
    if any(part.stored_name for part, _ in data.parts):
        community = await with_withdrawals(session, community)
    for part, _ in data.parts:
        if part.stored_name is None:
            continue
        dataset, _ = await datasets.existing(session, part.stored_name)
        if not community.accepts(dataset):
            raise UsageError(
                f"{dataset.about.name or dataset.dataset_id} was contributed by "
                f"{short(peer_id_of(dataset.about.owner))} and is not in the training mix of "
                f"{community.name}: a governor must first `p2pnet propose --add-data "
                f"{dataset.dataset_id}`"
            )
        _check_kind(dataset, graph)
        is_whole = part is data and not data.is_sliced
        is_converted = graph.tokenizer or dataset.about.documents
        is_ready = is_whole and (not is_converted or holds_tokens(dataset.about))
    if not is_ready and user.peer_id not in community.governors:
        advice = "ask one"
        if any(part.stored_name is None for part, _ in data.parts):
            advice = "`p2pnet data register` it, and ask one to `p2pnet propose --add-data` it"
        raise UsageError(
            f"only the governors of {community.name} can start training on this data: {advice}"
        )


def _check_kind(dataset: OpenDataset, graph: CompiledGraph) -> None:
    """Names a dataset that the network cannot read, since a mix may have any kinds of data."""
    about, advice = dataset.about, "remove it from the mix, or choose other data with --data"
    name, is_table = about.name or dataset.dataset_id, about.columns[0].dtype.startswith("float")
    if holds_records(about) and not reads_tokens(graph):
        raise UsageError(
            f"{name} has conversations or texts, but {graph.name} is not a language model: {advice}"
        )
    if is_table and graph.tokenizer:
        raise UsageError(f"{name} has numbers, but {graph.name} is a language model: {advice}")


async def mixed_tables(
    session: Session, parts: Sequence[tuple[TrainingData, float]], classes: Sequence[str] = ()
) -> TrainingData:
    """Mixes tables or arrays by weight, matching their classes and columns by name.

    `classes` are the network's, whose spellings count.

    Raises:
        UsageError: their samples differ in shape, or only some name their classes.
    """
    parts = [(await part.respelled(session, classes), weight) for part, weight in parts]
    found = [await part.find_names(session) for part, _ in parts]
    columns = next((names.columns for names in found if names.columns), ())
    known = Names(tuple(sorted({name for names in found for name in names.classes})), columns)
    xs: list[Array] = []
    ys: list[Array] = []
    for (part, weight), names in zip(parts, found, strict=True):
        x, y = await (await part.by(session, known, "the mix")).samples(session)
        same_shapes = not xs or (x.shape[1:], y.shape[1:]) == (xs[0].shape[1:], ys[0].shape[1:])
        if not same_shapes or bool(names.classes) != bool(known.classes):
            raise UsageError(
                f"{part.ref.removeprefix(MEM_SCHEME)} has other samples or labels than the rest "
                "of the mix: remove it, or choose datasets with --data"
            )
        if sum(map(len, ys)) + weight * len(y) > MIXED_MAX:
            raise UsageError(f"a mixture has up to {MIXED_MAX:,} samples: use smaller weights")
        rows = weighted_rows(len(y), weight)
        xs.append(x[rows])
        ys.append(y[rows])
    order = sample_order(sum(map(len, ys)), 0, 0)  # in rounds, a peer trains on consecutive rows
    mixed = TrainingData("", Samples(np.concatenate(xs)[order], np.concatenate(ys)[order], known))
    # This becomes the stored copy's source.
    mixed.ref = " + ".join(f"{part.ref}{_weight_text(weight)}" for part, weight in parts)
    mixed.keeps_spellings = any(has_several_spellings(names.classes) for names in found)
    return mixed
