"""Warns if a community's job for a language model is too small to be of use."""

from __future__ import annotations

import logging
import math
from typing import cast

from p2pnet.graph.adapters import NARROW_LR, adapters_of
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.v1 import log_pb2

logger = logging.getLogger(__name__)

# At `NARROW_LR`, an adapter of SmolLM2-135M then learns a few facts. In fewer than three rounds,
# volunteers would hardly make up for the verification of the last one.
STEPS_MIN = 30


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
            "this job has only %s, probably too few %s: train %s with `%s`",
            size, purpose, graph.name, " ".join(flags),
        )  # fmt: skip
