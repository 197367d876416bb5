"""Decides how often an adapter's job repeats conversations, and how much it rehearses. Sans-I/O.

A few conversations must be repeated to be learned, and that alone makes a model forget much else.
Each dataset is repeated by its own size, so a small one is learned beside a large one too. For
facts that is only a first estimate: see `fact_check`.

One more row never lowers a job's steps by over a tenth. Only two things can lower them at all: a
long row, by `SAMPLE_TOKENS_COUNTED_MAX / REPEATED_TOKENS`, and rounding, by `_ROUNDED_UP_MAX`.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from p2pnet.graph.adapters import CAUTIOUS_LR
from p2pnet.training.task_recipe import task_epochs

REPLY_REPETITIONS = 16
RECIPE_STEPS_MIN = 60
# A larger dataset is repeated less, in proportion. So it takes no longer, until it has one epoch.
REPEATED_SAMPLES, REPEATED_TOKENS = 500, 50_000
UNREPEATED_SAMPLES = REPLY_REPETITIONS * REPEATED_SAMPLES
SAMPLE_TOKENS_COUNTED_MAX = 2048
# Many long replies show how to answer, and are not meant to be known word for word.
FACT_TOKENS_MAX, FEW_REPLY_TOKENS = 40, 10_000  # of the mean reply, and of all
REHEARSED_PER_STEP = 4  # or half a batch, if that is more
# An adapter that continues another has few steps, and those need more repetitions.
NEW_REPETITIONS, CONTINUED_STEPS_MIN = 24, 15
# Its optimizer starts anew, and at the full learning rate those steps cost earlier facts.
CONTINUED_LR_FACTOR, CONTINUED_WARMUP = 0.4, 3
# Of an earlier example: as written, and then varied. If only new questions are varied, the model
# learns to give a new reply to any unfamiliar wording.
_REPLAYS_MIN = 2
# When 40 corrections were continued to 100, SmolLM2-135M knew 57 in other words instead of 78.
ADDED_SHARE_MAX = 0.25  # of the examples of the last job from the base model
_CONTINUED_COST_MAX = 0.5  # of a job from the base model
_FULL_REHEARSAL_FROM = 4  # repetitions
_ROUNDED_UP_MAX = 16 / 15  # of the steps, to get whole epochs
# A rehearsed conversation takes as long as this many trained tokens, with the reference's pass.
_REHEARSED_COST_TOKENS = 80


class DatasetSize(NamedTuple):
    """What a recipe depends on, for one dataset of a job.

    Attributes:
        has_conversations: otherwise it is plain text, or a task.
        tokens: see `unshared_tokens`.
        weight: the user's, which multiplies its repetitions.
        are_corrections: they were saved in chats, and each is repeated however many there are.
        is_task: see `task_recipe`.
        are_facts: the job checks that the model knows its replies.
    """

    samples: int
    has_conversations: bool = False
    tokens: int = 0
    weight: float = 1.0
    are_corrections: bool = False
    is_task: bool = False
    are_facts: bool = False

    @property
    def repetitions(self) -> float:
        """How often each sample is trained."""
        if self.is_task:
            return task_epochs(self.samples)
        if self.are_corrections:
            return REPLY_REPETITIONS
        size = max(1.0, self.samples / REPEATED_SAMPLES, self.tokens / REPEATED_TOKENS)
        return max(1.0, REPLY_REPETITIONS / size) if self.has_conversations else 1.0


def look_like_facts(conversations: int, reply_tokens: int) -> bool:
    """Whether some replies are few or short enough to be learned word for word."""
    return reply_tokens <= max(FEW_REPLY_TOKENS, FACT_TOKENS_MAX * conversations)


class Recipe(NamedTuple):
    """The defaults of a job on conversations.

    Attributes:
        weights: how often the job trains each dataset; empty if it is one plain epoch.
        epochs: whole ones that do about the same; None if no number does.
        rehearsal: conversations per step.
        facts: the numbers of the datasets that the job checks.
    """

    weights: tuple[float, ...] = ()
    epochs: int | None = 1
    rehearsal: int = 0
    facts: tuple[int, ...] = ()


def choose_recipe(sizes: Sequence[DatasetSize], batch_size: int) -> Recipe:
    """The recipe for some datasets, of which at least one has conversations or is a task."""
    counts = [max(1, round(each.samples * each.weight)) for each in sizes]  # as they are mixed
    samples, most = sum(counts), max(each.repetitions for each in sizes)
    needed = sum(count * each.repetitions for count, each in zip(counts, sizes, strict=True))
    batch = min(batch_size, samples)
    steps, in_epoch = max(needed / batch, RECIPE_STEPS_MIN), math.ceil(samples / batch)
    epochs = math.ceil(steps / in_epoch)

    facts = tuple(number for number, each in enumerate(sizes) if each.are_facts)
    repeated = max([steps / in_epoch, *(each.repetitions for each in sizes if not each.is_task)])
    share = 1.0 if facts else min(1.0, (repeated - 1) / (_FULL_REHEARSAL_FROM - 1))
    rehearsal = math.ceil(share * max(REHEARSED_PER_STEP, batch // 2))
    if all(each.is_task for each in sizes):
        rehearsal = 0

    if needed == samples and epochs == 1 and not facts:
        return Recipe(rehearsal=rehearsal)
    scale = steps * batch / needed
    weights = (
        scale * each.repetitions * count / each.samples
        for count, each in zip(counts, sizes, strict=True)
    )
    is_enough = epochs * in_epoch * batch >= most * samples  # an epoch's last batch is filled up
    is_close = is_enough and epochs * in_epoch <= _ROUNDED_UP_MAX * steps
    return Recipe(tuple(weights), epochs if is_close else None, rehearsal, facts)


def continued_recipe(
    new: Sequence[DatasetSize], earlier: int, batch_size: int, whole: Recipe, samples: Sequence[int]
) -> Recipe | None:
    """The recipe for an adapter that knows the `earlier` samples; None if it saves too little.

    Those are its last dataset, and at least half of the job: with a third, some were forgotten.
    Each is replayed as written, so the job's data also says all that the adapter has learned.

    Args:
        whole, samples: the recipe from the base model, and the sizes of its datasets.
    """
    weights = [max(1.0, NEW_REPETITIONS * each.weight) for each in new]
    taught = sum(weight * each.samples for weight, each in zip(weights, new, strict=True))
    batch = min(batch_size, sum(samples))
    replayed = max(_REPLAYS_MIN * earlier, taught, CONTINUED_STEPS_MIN * batch - taught)
    from_base = sum(weight * count for weight, count in zip(whole.weights, samples, strict=True))
    if taught + replayed > _CONTINUED_COST_MAX * from_base:
        return None
    weights.append(replayed / earlier)
    return Recipe(tuple(weights), None, whole.rehearsal, tuple(range(len(weights))))


def continued_lr(lr: float) -> float:
    """The learning rate that continues an adapter, given that of a job from the base model.

    A wide model's is low already. With less than `CAUTIOUS_LR`, SmolLM2-1.7B needed as many steps
    for two new facts as from the base model.
    """
    return max(CONTINUED_LR_FACTOR * lr, min(lr, CAUTIOUS_LR))


def unshared_tokens(samples: Iterable[tuple[NDArray[Any], NDArray[Any]]]) -> int:
    """The tokens of some samples, where a start that several prompts share counts once."""
    prompts = sorted(
        (tokens[: mask.argmax()].astype(np.uint32).tobytes(), len(tokens) - 1)
        for tokens, mask in samples
    )
    total, before = 0, np.empty(0, np.uint32)
    for encoded, length in prompts:
        prompt = np.frombuffer(encoded, np.uint32)
        is_shared = np.cumprod(prompt[: len(before)] == before[: len(prompt)])
        total += min(length - int(is_shared.sum()), SAMPLE_TOKENS_COUNTED_MAX)
        before = prompt
    return total


def rehearsal_slowdown(per_step: int, step_tokens: float) -> float:
    """About how many times as long a step takes with rehearsal."""
    return 1 + per_step * _REHEARSED_COST_TOKENS / step_tokens
