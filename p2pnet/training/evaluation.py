"""Evaluates a network on held-out data."""

from __future__ import annotations

import math
from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import aclosing, closing
from functools import partial
from typing import Any

import numpy as np

from p2pnet.base.progress_shell import report_progress
from p2pnet.base.tasks import in_order
from p2pnet.client.connection import RetryBudget
from p2pnet.client.inference.batched import samples_per_request
from p2pnet.client.inference.pack_sender import LIMIT_S
from p2pnet.client.inference.routing import InferenceRouter, TransientError
from p2pnet.client.inference.scoring import SampleScorer
from p2pnet.data.fitting import fitted
from p2pnet.data.packing import sample_lengths
from p2pnet.errors import UsageError
from p2pnet.graph.catalogue.losses_and_optimizers import IGNORED
from p2pnet.graph.catalogue.shapes import as_int
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.packed import scores_whole_samples
from p2pnet.graph.settings import TARGET
from p2pnet.hops.tensors import Array
from p2pnet.training.batches import inputs_by_name
from p2pnet.v1 import log_pb2
from p2pnet.vnode.executor import ComputePool
from p2pnet.vnode.training.step_events import Metrics

CONFUSION_CLASSES_MAX = 1000  # for a confusion matrix

SampleLosses = dict[int, float]
"""Collects each sample's loss, summed over its targets, by the sample's index."""


async def evaluate(
    router: InferenceRouter,
    x: Any,
    y: Array,
    step: int,
    errors: ErrorMetrics | None = None,
    progress: Callable[[int, int], object] = lambda done, total: None,
    *,
    reuses_prefix: bool = False,
    losses: SampleLosses | None = None,
) -> log_pb2.JobScore:
    """Returns the mean loss and the number of correct predictions, with the weights after `step`.

    Args:
        x: an array, or a dict of arrays by name if there are several inputs.
        errors: collects further metrics.
        progress: called with the number of samples done, and their total.
        reuses_prefix: see `SampleScorer`.

    Raises:
        UsageError: the data does not fit.
        RemoteError: the hosts do not answer.
    """
    if not len(y):
        raise UsageError("there is no data to evaluate on")
    if scores_whole_samples(router.graph):
        scorer = SampleScorer(router, step, reuses_prefix=reuses_prefix)
        parts = _score_samples(router.graph, scorer, x, y, errors, losses)
    else:
        parts = _score_batches(router, x, y, step, errors, losses)
    found, total, weights = log_pb2.JobScore(step=step), 0.0, 0.0
    progress(0, len(y))
    async with aclosing(parts):
        async for done, metrics, weight in parts:
            total += metrics.loss * weight
            weights += weight
            found.correct += metrics.correct
            found.answers += metrics.samples
            progress(done, len(y))
            report_progress()
    if not weights:
        why = "has a weight of 0" if found.answers else f"is {_ignored(router.graph)}"
        raise UsageError(f"there is nothing to evaluate on: every target {why}")
    found.loss = total / weights
    return found


async def _score_samples(
    graph: CompiledGraph,
    scorer: SampleScorer,
    x: Any,
    y: Array,
    errors: ErrorMetrics | None,
    losses: SampleLosses | None,
) -> AsyncGenerator[tuple[int, Metrics, float], None]:
    """Yields the number of samples done, the last one's metrics, and their weight in the mean."""
    tokens = next(iter(x.values())) if isinstance(x, Mapping) else x

    async def score(row: int) -> tuple[int, Array, Array]:
        targets = y[row : row + 1]
        if (length := int(sample_lengths(targets)[0])) > graph.context_tokens:
            raise UsageError(
                f"sample {row} has {length} tokens, but the context of {graph.name} is "
                f"{graph.context_tokens}: shorten it"
            )
        targets = targets[0, :length]
        if not length:
            return row, targets, targets
        return row, targets, await scorer.score(tokens[row : row + 1][0, :length], targets)

    async with aclosing(in_order(map(score, range(len(y))), scorer.at_once)) as scored:
        async for row, targets, scores in scored:
            if not len(targets):
                continue
            predicted, actual = scores[:, 1].astype(np.int64), targets[targets != IGNORED]
            if errors is not None:
                errors.add_classes(predicted, actual)
                errors.add_reply(row, predicted, targets)
            loss = float(scores[:, 0].mean(dtype=np.float64))
            if losses is not None:
                losses[row] = loss * len(actual)
            yield row + 1, Metrics(loss, int((predicted == actual).sum()), len(actual)), len(actual)


async def _score_batches(
    router: InferenceRouter,
    x: Any,
    y: Array,
    step: int,
    errors: ErrorMetrics | None,
    losses: SampleLosses | None,
) -> AsyncGenerator[tuple[int, Metrics, float], None]:
    """Like `_score_samples`, by batch. The hosts compute the outputs, and this machine the loss."""
    graph = router.graph
    inputs, size = inputs_by_name(graph, x), samples_per_request(graph)
    with closing(ComputePool()) as compute:
        from p2pnet.vnode.training.stage_runner import StageRunner  # torch

        runner = StageRunner(graph, (graph.loss.id,))
        await compute.run(runner.do_make, graph.loss.id, None)
        sources = [edge.source for edge in runner.stages[0].inputs]

        def loss_of(arrays: list[Array], row: int) -> float:
            _, metrics = runner.do_forward(0, 1, 0, [each[row : row + 1] for each in arrays], 1)
            assert metrics is not None
            return metrics.loss * metrics.samples

        for number, first in enumerate(range(0, len(y), size)):
            part = slice(first, first + size)
            batch = {name: fitted(graph, name, array[part]) for name, array in inputs.items()}
            target = fitted(graph, TARGET, y[part])
            attempt = partial(router.try_once, batch, after_step=step)
            patience = RetryBudget(f"the hosts of {graph.name}", LIMIT_S)
            output = await patience.retry(attempt, TransientError)
            arrays = [target if source == TARGET else output for source in sources]
            if weight := _weight_in_mean(graph, target):
                forward = partial(runner.do_forward, 0, number + 1, 0, arrays, len(output))
                _, metrics = await compute.run(forward)
                assert metrics is not None
            else:  # its loss would be 0 / 0
                hits = (output.argmax(graph.class_dim) == target)[target != _ignored(graph)]
                metrics = Metrics(0.0, int(hits.sum()), hits.size)
            if errors is not None:
                errors.add(output, target)
            if losses is not None:
                rows = map(partial(loss_of, arrays), range(len(target)))
                losses.update(enumerate(await compute.run(list, rows), first))
            yield first + len(target), metrics, weight


def _weight_in_mean(graph: CompiledGraph, target: Array) -> float:
    """What the loss of these targets is divided by. For classes, torch sums the labels' weights."""
    if not graph.class_dim:
        return len(target)
    labels, weights = target[target != _ignored(graph)], graph.loss.config.get("weight")
    return (
        float(np.take(np.asarray(weights), labels, mode="clip").sum()) if weights else labels.size
    )


def _ignored(graph: CompiledGraph) -> int:
    return as_int(graph.loss.config.get("ignore_index", IGNORED))


class ErrorMetrics:
    """Metrics besides the loss: confusion matrix and perplexity, or mean absolute error.

    Attributes:
        verbatim: for each sample with a prompt, whether all tokens of its last reply are predicted.
    """

    def __init__(self, graph: CompiledGraph) -> None:
        self.verbatim: dict[int, bool] = {}
        self._classes = self._values = 0
        self._absolute_error = 0.0
        self._axis: int | None = None
        self._predicts_tokens = False
        if graph.class_dim:
            self._predicts_tokens = graph.class_dim == -1
            self._axis = -1 if self._predicts_tokens else 1
            shape = graph.tensor(graph.output).shape
            self._classes = shape[-1 if self._predicts_tokens else 0]
        few = self._classes if self._classes <= CONFUSION_CLASSES_MAX else 0
        self._confusion = np.zeros((few, few), np.int64)

    def add(self, output: Array, target: Array) -> None:
        if self._axis is None:
            if output.shape == target.shape:
                self._absolute_error += float(np.abs(output.astype(np.float64) - target).sum())
                self._values += target.size
        elif self._confusion.size:
            self.add_classes(output.argmax(self._axis).reshape(-1), target.reshape(-1))

    def add_classes(self, predicted: Array, actual: Array) -> None:
        """Adds predicted classes, and the true ones."""
        if self._confusion.size:
            known = (actual >= 0) & (actual < self._classes)  # the loss ignores others, too
            known &= (predicted >= 0) & (predicted < self._classes)
            np.add.at(self._confusion, (actual[known], predicted[known]), 1)

    def add_reply(self, row: int, predicted: Array, targets: Array) -> None:
        """Adds a sample's predicted tokens. Its `targets` include the ignored ones of prompts."""
        if len(prompt := np.flatnonzero(targets == IGNORED)):
            reply = targets[prompt[-1] + 1 :]
            self.verbatim[row] = np.array_equal(predicted[-len(reply) :], reply)

    def figures(self, score: log_pb2.JobScore) -> dict[str, Any]:
        """Returns the metrics by name; None for those that do not apply to this network."""
        return {
            "perplexity": math.exp(min(score.loss, 700.0)) if self._predicts_tokens else None,
            "mean_absolute_error": self._absolute_error / self._values if self._values else None,
            "confusion": self._confusion.tolist() or None,
        }
