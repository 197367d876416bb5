"""Makes an adapter's job long enough, by the `recipe` or for GRPO, or warns that it is not."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Mapping
from typing import Any, Final, cast

from p2pnet.base.text import counted
from p2pnet.client import datasets
from p2pnet.client.log_reading import history_of
from p2pnet.client.network_handle import NetworkHandle
from p2pnet.client.networks import access_of
from p2pnet.client.session import Session
from p2pnet.data.labels import Names
from p2pnet.data.token_samples import TokenSamples, samples_of
from p2pnet.data.token_shards import holds_tokens
from p2pnet.errors import NotFoundError, RefusedError, UsageError
from p2pnet.graph.adapters import NARROW_LR, adapters_of, can_rehearse
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.log.jobs import GRPO
from p2pnet.training.data.new_examples import Changes, changes_since
from p2pnet.training.data.repeated_data import JobData, data_by_recipe, data_to_continue
from p2pnet.training.data.training_data import TokenizedPart, TrainingData
from p2pnet.training.recipe import (
    UNREPEATED_SAMPLES,
    DatasetSize,
    Recipe,
    choose_recipe,
    continued_lr,
    continued_recipe,
    look_like_facts,
    unshared_tokens,
)
from p2pnet.v1 import log_pb2

logger = logging.getLogger(__name__)

# At `NARROW_LR`, an adapter of SmolLM2-135M then learns a few facts. In fewer than three rounds,
# volunteers would hardly make up for the verification of the last one.
STEPS_MIN = 30
# A small model's replies are rarely right at first, so few groups have a signal. On one task,
# SmolLM2-135M's held-out reward had not risen after 16 steps, and was four times as high after 32.
GRPO_STEPS_MIN = 48

AUTOMATIC: Final = "auto"
RECIPE_OPTIONS: Final = ("epochs", "rehearsal")  # which may be `AUTOMATIC`
_VALIDATED_EVERY_MIN = 10  # steps; an epoch may have only one
_PROBED_SAMPLES = 256  # of a dataset that is too large to be repeated


async def recipe_for(
    session: Session,
    graph: CompiledGraph,
    data: TrainingData | TokenSamples,
    batch_size: int,
) -> Recipe | None:
    """The defaults for an adapter's data; None if it has neither conversations nor a task."""
    if isinstance(data, TokenSamples):
        parts = [TokenizedPart("", 1.0, data, are_corrections=False)]
    elif (size := await _size_of_large_stored(session, graph, data)) is not None:
        return Recipe() if size.has_conversations else None
    else:
        parts = await data.tokenized_parts(session, graph)
    sizes = [await _size_of(session, graph, part) for part in parts]
    applies = any(each.has_conversations or each.is_task for each in sizes)
    return choose_recipe(sizes, batch_size) if applies else None


async def continued_recipe_for(
    session: Session, graph: CompiledGraph, data: TrainingData, changes: Changes, batch_size: int
) -> Recipe | None:
    """The defaults for an adapter that lacks only some new facts; None if it needs a whole job."""
    whole, parts = (
        await recipe_for(session, graph, data, batch_size),
        await data.tokenized_parts(session, graph),
    )
    are_facts = whole is not None and len(whole.facts) == len(parts)
    if whole is None or not (are_facts and changes.new and changes.earlier) or changes.has_lost_any:
        return None
    new = [DatasetSize(len(part.samples), weight=part.weight) for part in changes.new]
    samples = [len(part.samples) for part in parts]
    return continued_recipe(new, len(changes.earlier), batch_size, whole, samples)


async def _size_of(session: Session, graph: CompiledGraph, part: TokenizedPart) -> DatasetSize:
    from p2pnet.training.data import language_samples

    samples, count = part.samples, len(part.samples)
    if part.is_task:
        return DatasetSize(count, weight=part.weight, is_task=True)
    if count >= UNREPEATED_SAMPLES:
        samples = samples[:: count // _PROBED_SAMPLES]
    if not await language_samples.has_conversations(session, graph, samples):
        return DatasetSize(count, weight=part.weight, are_corrections=part.are_corrections)
    tokens = await asyncio.to_thread(unshared_tokens, samples)
    may_be_facts = part.is_no_task or count < UNREPEATED_SAMPLES
    are_short = may_be_facts and look_like_facts(count, part.samples.totals.trained)
    are_facts = part.are_corrections or are_short
    return DatasetSize(count, True, tokens, part.weight, part.are_corrections, are_facts=are_facts)


async def _size_of_large_stored(
    session: Session, graph: CompiledGraph, data: TrainingData
) -> DatasetSize | None:
    """Avoids downloading stored tokens that will not be repeated. None for any other data."""
    from p2pnet.training.data import language_samples

    await data.locate(session)
    if not data.stored_name or data.is_sliced:
        return None
    dataset, holders = await datasets.existing(session, data.stored_name)
    if not holds_tokens(dataset.about):
        return None
    count, tokens = dataset.about.samples, dataset.about.tokens
    if tokens.trained == tokens.count:  # plain text
        return DatasetSize(count)
    if count < UNREPEATED_SAMPLES:
        return None
    await language_samples.check_stored(session, graph, data.ref, tokens, "")
    x, y, _ = await datasets.download(session, dataset, holders, range(1))
    first = cast("TokenSamples", samples_of(x, y))[:_PROBED_SAMPLES]
    return DatasetSize(count, await language_samples.has_conversations(session, graph, first))


def automatic_options(options: Mapping[str, Any]) -> list[str]:
    """The names of the options that are left to the recipe."""
    return [name for name in RECIPE_OPTIONS if options.get(name) == AUTOMATIC]


def is_by_recipe(options: Mapping[str, Any]) -> bool:
    """Whether all that the recipe can choose is left to it."""
    return len(automatic_options(options)) == len(RECIPE_OPTIONS)


def has_recipe(graph: CompiledGraph, terms: log_pb2.JobBegin) -> bool:
    """Whether the recipe can apply to a job."""
    return can_rehearse(graph) and not terms.HasField("objective")


def may_be_automatic(graph: CompiledGraph, terms: log_pb2.JobBegin) -> tuple[str, ...]:
    """The names of the options that can be `AUTOMATIC` in a job."""
    if terms.objective.kind == GRPO:
        return ("epochs",)
    return RECIPE_OPTIONS if has_recipe(graph, terms) else ()


def check_auto(graph: CompiledGraph, terms: log_pb2.JobBegin, options: Mapping[str, Any]) -> None:
    """Reports an `AUTOMATIC` that cannot apply: by UsageError if the job then lacks its length."""
    usable = may_be_automatic(graph, terms)
    names = [name for name in automatic_options(options) if name not in usable]
    if "epochs" in names and not terms.HasField("objective"):
        raise UsageError(
            f'epochs="auto" needs an adapter that trains in rounds, and {graph.name} is none: give '
            "a number of epochs, or create such an adapter with a model's `fine_tune`"
        )
    if names:
        logger.warning(
            '"auto" does not apply to this job of %s, so it gets the default %s: it needs an '
            "adapter that learns conversations in rounds, which a model's `fine_tune` creates",
            graph.name, " and ".join(names),
        )  # fmt: skip


async def may_add_data(
    network: NetworkHandle, data: TrainingData, batch_size: int, options: Mapping[str, Any]
) -> bool:
    """Whether this user may store the data that a recipe adds; logs a warning if not.

    Raises:
        UsageError: they may not, and the recipe is to repeat the data.
    """
    graph = await network.graph()
    access = access_of(await network.status(), graph)
    if not access.why_dataset_denied(network.name, owner=network.owner().peer_id):
        return True
    why = "the charter does not let you add its data"
    if options.get("epochs") == AUTOMATIC:
        recipe = await recipe_for(network.session, graph, data, batch_size)
        if recipe not in (None, Recipe()):
            raise UsageError(
                f"this job cannot get its recipe, since {why}: ask a governor to start it, or "
                "choose the repetitions yourself with --epochs"
            )
    logger.warning("this job has no rehearsal, since %s", why)
    return False


async def apply_recipe(
    session: Session,
    graph: CompiledGraph,
    terms: log_pb2.JobBegin,
    data: TrainingData,
    options: Mapping[str, Any],
    continued: log_pb2.Continuation | None = None,
) -> JobData:
    """Sets the terms that `options` leave `AUTOMATIC`, and returns the job's data.

    A community's release needs a score, so there a task without validation data holds out rows.
    Facts are checked only with rehearsal, since training on without it would ruin the model.

    Args:
        continued: for an adapter that does not exist yet; any other's log has that.
    """
    if (recipe := await recipe_for(session, graph, data, terms.batch_size)) is None:
        return JobData(data, terms.epochs)
    if options.get("rehearsal") == AUTOMATIC and recipe.rehearsal:
        terms.rehearsal.per_step = recipe.rehearsal
    has_table = bool((await data.table_names(session)).reply)
    if options.get("epochs") != AUTOMATIC or not (recipe.weights or has_table):
        return JobData(data, terms.epochs)
    samples = len((await data.samples(session, graph))[1])
    if is_validated := options.get("validation") is not None:
        _space_validations(terms, samples)
    holds_out = has_table and not is_validated and bool((await session.policy()).community_id)
    if not terms.HasField("rehearsal"):
        recipe = recipe._replace(facts=())
    job = None
    if recipe.facts and is_by_recipe(options):
        job = await continued_data(session, graph, data, terms.batch_size, continued)
    if job is None:
        job = await data_by_recipe(session, graph, data, recipe, holds_out=holds_out)
    else:
        terms.rehearsal.keeps_base = True  # otherwise what each week forgets would add up
        if not terms.HasField("lr"):
            terms.lr = continued_lr(cast("float", graph.optimizer.config["lr"]))
    terms.epochs = job.epochs
    if job.facts:
        terms.facts.rows.extend(job.facts)
        terms.facts.new_rows.extend(job.new_facts)
    if job.epoch is not data:
        terms.batch_size = min(terms.batch_size, samples)
    return job


def repeat_prompts(terms: log_pb2.JobBegin, prompts: int, options: Mapping[str, Any]) -> None:
    """Gives a GRPO job enough epochs to learn from, if `options` leave them `AUTOMATIC`."""
    if terms.objective.kind != GRPO or options.get("epochs") != AUTOMATIC:
        return
    terms.epochs = math.ceil(GRPO_STEPS_MIN / math.ceil(prompts / terms.batch_size))
    if terms.epochs > 1 and options.get("validation") is not None:
        _space_validations(terms, prompts)


def _space_validations(terms: log_pb2.JobBegin, samples: int) -> None:
    """Validates after whole passes over repeated data, but not after every short one."""
    in_pass = math.ceil(samples / terms.batch_size)
    passes_between = math.ceil(_VALIDATED_EVERY_MIN / in_pass)
    terms.validate_every = terms.validate_every or passes_between * in_pass


async def continued_data(
    session: Session,
    graph: CompiledGraph,
    data: TrainingData,
    batch_size: int,
    continued: log_pb2.Continuation | None = None,
) -> JobData | None:
    """None unless the adapter has begun as a release's, and the data adds only a little to that."""
    if continued is None and (await session.policy()).community_id:
        network = await session.look_up(graph.name)
        if genesis := network and (await history_of(session, network)).genesis:
            continued = genesis.inherited.provenance.continued
    if continued is None or not continued.dataset:
        return None
    try:
        changes = await changes_since(session, graph, data, continued.dataset)
    except (NotFoundError, RefusedError):
        return None
    recipe = await continued_recipe_for(session, graph, data, changes, batch_size)
    return recipe and await data_to_continue(session, graph, data, recipe, changes)


async def state_task(
    session: Session, graph: CompiledGraph, terms: log_pb2.JobBegin, data: TrainingData
) -> None:
    """Tells the user if a job makes a model that only does a task."""
    if not graph.tokenizer or terms.HasField("objective") or terms.HasField("rehearsal"):
        return
    if (names := await data.table_names(session)).is_task:
        logger.warning(
            "%s learns a task, to give %s, and will no longer chat: to teach these rows as "
            "conversations instead, add #task=no to their file's name",
            graph.name, " and ".join(map(_reply_text, names.tables)),
        )  # fmt: skip


def _reply_text(table: Names) -> str:
    labels = f" as one of {counted(len(table.classes), 'label')}" if table.classes else ""
    return f"{table.reply!r}{labels}"


def warn_if_small(graph: CompiledGraph, terms: log_pb2.JobBegin, *, is_first: bool) -> None:
    """Logs the flags that would make a job large enough.

    Args:
        is_first: no earlier job can have changed the network's learning rate.
    """
    if not (graph.is_packed and graph.rounds and terms.steps) or terms.done:
        return
    if terms.rehearsal.keeps_base:  # it is meant to be short, and trains on if it must
        return
    purpose, flags, steps = "to teach new facts", [], int(terms.steps)
    size = counted(steps, "step")
    if steps < STEPS_MIN:
        purpose += " or for volunteers to take part"
        if graph.tokenizer and not terms.HasField("rehearsal"):
            logger.warning(
                "this job has only %s, which may be too few %s: add data, or teach conversations "
                "with the defaults of `train --adapter r=8` or `fine_tune`, which repeat them with "
                "rehearsal", size, purpose,
            )  # fmt: skip
            return
        flags.append(f"--epochs {math.ceil(STEPS_MIN * terms.epochs / steps)}")
    if adapters_of(graph) and graph.optimizer.type == "AdamW":
        lr = terms.lr if terms.HasField("lr") else cast("float", graph.optimizer.config["lr"])
        is_known = is_first or terms.HasField("lr")
        # Adam moves a weight by about the learning rate in each step.
        if is_known and lr * max(steps, STEPS_MIN) < STEPS_MIN * NARROW_LR / 2:
            size += f" at a learning rate of {lr:g}"
            flags.append(f"--lr {NARROW_LR:g}")
    if flags:
        logger.warning(
            "this job has only %s, which may be too few %s: train %s with `%s`",
            size, purpose, graph.name, " ".join(flags),
        )  # fmt: skip
