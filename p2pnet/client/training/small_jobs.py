"""Gives a language model's small job enough steps and rehearsal, or warns that it is too small.

A few conversations must be repeated to be learned, and that alone makes a model forget much else.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final, NamedTuple, cast

from p2pnet import wiring
from p2pnet.base.keys import KeyPair
from p2pnet.base.text import counted
from p2pnet.client import datasets
from p2pnet.client.network_handle import NetworkHandle
from p2pnet.client.networks import access_of
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.client.training.language_data import LANGUAGE_DATA
from p2pnet.data.token_samples import TokenSamples, samples_of
from p2pnet.data.token_shards import holds_tokens, token_info
from p2pnet.errors import UsageError
from p2pnet.graph.adapters import NARROW_LR, adapters_of
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.v1 import log_pb2

logger = logging.getLogger(__name__)

# At `NARROW_LR`, an adapter of SmolLM2-135M then learns a few facts. In fewer than three rounds,
# volunteers would hardly make up for the verification of the last one.
STEPS_MIN = 30

AUTOMATIC: Final = "auto"
SMALL_JOB_SAMPLES_MAX, SMALL_JOB_TOKENS_MAX = 500, 50_000
SMALL_JOB_STEPS_MIN = 60
REPLY_REPETITIONS = 16  # how often a small job trains each distinct reply, at least
REHEARSED_PER_STEP_MIN = 4
_VALIDATED_EVERY_MIN = 10  # steps; an epoch may have only one
# A rehearsed conversation takes as long as this many trained tokens, with the reference's pass.
_REHEARSED_COST_TOKENS = 80

REHEARSAL_DATA: wiring.Hook[
    Callable[[Session, NetworkInfo, KeyPair, log_pb2.JobBegin], Awaitable[str]]
] = wiring.Hook("rehearsal data")


class Recipe(NamedTuple):
    """The defaults of a small job on conversations. `rehearsal` is conversations per step."""

    epochs: int
    rehearsal: int


def is_small(samples: int, tokens: int) -> bool:
    """Whether an epoch of this size is too short to teach its conversations."""
    return samples <= SMALL_JOB_SAMPLES_MAX and tokens <= SMALL_JOB_TOKENS_MAX


async def recipe_for(
    session: Session, graph: CompiledGraph, samples: TokenSamples | None, batch_size: int
) -> Recipe | None:
    """The defaults for an adapter's data; None unless it is a few conversations."""
    if not (graph.tokenizer and samples and is_small(len(samples), samples.totals.tokens)):
        return None
    if not await LANGUAGE_DATA.load().are_conversations(session, graph, samples):
        return None
    replies = {tuple(tokens[mask].tolist()) for tokens, mask in samples}
    epochs = max(
        SMALL_JOB_STEPS_MIN / math.ceil(len(samples) / batch_size),
        REPLY_REPETITIONS * len(replies) / len(samples),
    )
    rehearsal = max(REHEARSED_PER_STEP_MIN, min(batch_size, len(samples)) // 2)
    return Recipe(math.ceil(epochs), rehearsal)


def rehearsal_slowdown(per_step: int, batch_size: int, samples: int, tokens: int) -> float:
    """About how many times as long an epoch of some samples and tokens takes with rehearsal."""
    step_tokens = tokens * min(1, batch_size / samples)
    return 1 + per_step * _REHEARSED_COST_TOKENS / step_tokens


def can_rehearse(graph: CompiledGraph) -> bool:
    """Whether a network's jobs may have rehearsal."""
    is_adapter = adapters_of(graph) and graph.tokenizer and graph.is_packed
    return bool(is_adapter and graph.rounds and graph.rules.has_rehearsal)


def check_rehearsal(graph: CompiledGraph, terms: log_pb2.JobBegin) -> None:
    """Raises UsageError if a job has rehearsal, but its network cannot train that."""
    if terms.HasField("rehearsal") and not can_rehearse(graph):
        raise UsageError(
            "rehearsal needs a language model's adapter that trains in rounds of training version "
            f"4, and {graph.name} is none: train a new one with --adapter r=8,rounds=auto"
        )


async def preset_small_job(
    network: NetworkHandle, terms: log_pb2.JobBegin, options: Mapping[str, Any]
) -> None:
    """Chooses the epochs and rehearsal that `options` leave `auto`, once the data is stored."""
    session, graph = network.session, await network.graph()
    open_options = [name for name in Recipe._fields if options.get(name) == AUTOMATIC]
    if not (open_options and can_rehearse(graph)) or terms.HasField("objective"):
        return
    dataset, holders = await datasets.existing(session, terms.dataset)
    if not holds_tokens(dataset.about):
        return
    count, tokens = dataset.about.samples, token_info(dataset.about).totals.tokens
    if not is_small(count, tokens):
        return
    x, y, _ = await datasets.download(session, dataset, holders)
    if (recipe := await recipe_for(session, graph, samples_of(x, y), terms.batch_size)) is None:
        return
    access = access_of(await network.status(), graph)
    if access.why_dataset_denied(graph.name, owner=network.owner().peer_id):
        logger.warning("this job has no rehearsal, since the charter does not let you add its data")
        return
    if "epochs" in open_options:
        terms.epochs, in_epoch = recipe.epochs, math.ceil(count / terms.batch_size)
        if any(options.get(name) is not None for name in ("validation", "validate")):
            epochs_between = math.ceil(_VALIDATED_EVERY_MIN / in_epoch)
            terms.validate_every = terms.validate_every or epochs_between * in_epoch
        logger.warning(
            "to learn %s, this job has %s (%d steps): --epochs changes that",
            counted(count, "conversation"), counted(terms.epochs, "epoch"), terms.epochs * in_epoch,
        )  # fmt: skip
    if "rehearsal" in open_options:
        terms.rehearsal.per_step = recipe.rehearsal
        slowdown = rehearsal_slowdown(recipe.rehearsal, terms.batch_size, count, tokens)
        logger.warning(
            "to keep what the model knows, each step also rehearses %d of its own conversations, "
            "and takes about %.1f times as long: to change its style or language, add "
            "--rehearsal 0", recipe.rehearsal, slowdown,
        )  # fmt: skip


def warn_if_small(graph: CompiledGraph, terms: log_pb2.JobBegin, *, is_first: bool) -> None:
    """Logs the flags that would make a job large enough.

    Args:
        is_first: no earlier job can have changed the network's learning rate.
    """
    if not (graph.is_packed and graph.rounds and terms.steps) or terms.done:
        return
    purpose, flags, steps = "to teach new facts", [], int(terms.steps)
    if steps < STEPS_MIN:
        purpose += " or for volunteers to take part"
        flags.append(f"--epochs {math.ceil(STEPS_MIN * terms.epochs / steps)}")
    size = "1 step" if steps == 1 else f"{steps} steps"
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
