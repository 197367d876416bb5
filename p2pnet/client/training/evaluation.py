"""Evaluates a network on held-out data."""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import closing
from typing import Any

import numpy as np

from p2pnet.client.connection import RetryBudget
from p2pnet.client.inference.routing import InferenceRouter, TransientError
from p2pnet.client.training.batches import inputs_by_name
from p2pnet.data.fitting import fitted
from p2pnet.errors import UsageError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.draft import TARGET
from p2pnet.hops.tensors import Array
from p2pnet.v1 import log_pb2
from p2pnet.vnode.executor import ComputeThread

CLASS_LOSSES = ("CrossEntropyLoss", "NLLLoss")
CLASSES_MAX = 1000  # for a confusion matrix
LIMIT_S = 120.0  # for an answer from the network's hosts


async def evaluate(
    passes: InferenceRouter,
    x: Any,
    y: Array,
    step: int,
    seen: Callable[[Array, Array], object] = lambda output, target: None,
) -> log_pb2.JobScore:
    """Returns the mean loss and the number of correct predictions, with the weights after `step`.

    The network's hosts compute the outputs, and this machine only the loss.

    Args:
        x: an array, or a dict of arrays by name if there are several inputs.
        seen: called with the outputs and targets of each batch.

    Raises:
        UsageError: the data does not fit.
        RemoteError: the hosts do not answer.
    """
    graph = passes.graph
    if not len(y):
        raise UsageError("there is no data to evaluate on")
    found = log_pb2.JobScore(step=step)
    inputs = inputs_by_name(graph, x)
    total = 0.0
    with closing(ComputeThread()) as compute:
        from p2pnet.vnode.training.stage_runner import StageRunner  # torch

        runner = StageRunner(graph, (graph.loss.id,))
        await compute.run(runner.do_make, graph.loss.id, None)
        sources = [edge.source for edge in runner.stages[0].inputs]
        for number, first in enumerate(range(0, len(y), graph.batch_max)):
            part = slice(first, first + graph.batch_max)
            batch = {name: fitted(graph, name, array[part]) for name, array in inputs.items()}
            target = fitted(graph, TARGET, y[part])
            output = await _output(passes, batch, step)
            arrays = [target if source == TARGET else output for source in sources]
            _, metrics = await compute.run(runner.do_forward, 0, number + 1, 0, arrays, len(output))
            assert metrics is not None
            total += metrics.loss * metrics.samples
            found.correct += metrics.correct
            found.answers += metrics.samples
            seen(output, target)
    found.loss = total / found.answers
    return found


async def _output(passes: InferenceRouter, inputs: dict[str, Array], step: int) -> Array:
    patience = RetryBudget(f"the hosts of {passes.graph.name}", LIMIT_S)
    while True:
        try:
            return await passes.try_once(inputs, after_step=step)
        except TransientError as error:
            await patience.wait(error)


def score_json(score: log_pb2.JobScore, graph: CompiledGraph) -> dict[str, Any]:
    """A score, as `p2pnet jobs --json` prints it."""
    accuracy = accuracy_of(graph, score.correct, score.answers)
    return {"step": int(score.step), "loss": score.loss, "accuracy": accuracy}


def accuracy_of(graph: CompiledGraph, correct: int, predictions: int) -> float | None:
    """Returns the share of correct predictions; None if the network does not classify."""
    return correct / predictions if graph.loss.type in CLASS_LOSSES and predictions else None


class ErrorMetrics:
    """Metrics besides the loss: confusion matrix and perplexity, or mean absolute error."""

    def __init__(self, graph: CompiledGraph) -> None:
        self._classes = self._values = 0
        self._absolute_error = 0.0
        self._axis: int | None = None
        self._predicts_tokens = False
        if graph.loss.type in CLASS_LOSSES:
            self._predicts_tokens = graph.loss.config["class_dim"] == -1
            self._axis = -1 if self._predicts_tokens else 1
            shape = graph.tensor(graph.output).shape
            self._classes = shape[-1 if self._predicts_tokens else 0]
        few = self._classes if self._classes <= CLASSES_MAX else 0
        self._confusion = np.zeros((few, few), np.int64)

    def add(self, output: Array, target: Array) -> None:
        """Adds a batch."""
        if self._axis is None:
            if output.shape == target.shape:
                self._absolute_error += float(np.abs(output.astype(np.float64) - target).sum())
                self._values += target.size
        elif self._confusion.size:
            predicted, actual = output.argmax(self._axis).reshape(-1), target.reshape(-1)
            known = (actual >= 0) & (actual < self._classes)  # the loss ignores others, too
            np.add.at(self._confusion, (actual[known], predicted[known]), 1)

    def figures(self, score: log_pb2.JobScore) -> dict[str, Any]:
        """Returns the metrics by name; None for those that do not apply to this network."""
        return {
            "perplexity": math.exp(min(score.loss, 700.0)) if self._predicts_tokens else None,
            "mean_absolute_error": self._absolute_error / self._values if self._values else None,
            "confusion": self._confusion.tolist() or None,
        }
