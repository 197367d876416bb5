"""Short jobs of the other kinds on one node: DPO, an adapter with rehearsal, and pre-training."""

from __future__ import annotations

import json
import math
import time
from functools import partial

from benchmarks.community.machines import JOB_S, read_until
from benchmarks.gpu.conversations import (
    SHORT,
    conversations,
    write_conversations,
    write_preferences,
    write_text,
)
from benchmarks.gpu.node import Node
from benchmarks.gpu.part import Context, Part
from benchmarks.processes import Failed

_START_S, _LIMIT_S = 150.0, 150.0
_ROWS = 32
_SAMPLE_TOKENS = 128


def part_of(name: str, shape: str) -> Part:
    """The part that runs them on a model of that shape."""
    return Part(name, partial(_check, shape), (shape,))


def _check(shape: str, context: Context) -> None:
    pairs = write_preferences(context.directory / "pairs.jsonl", _ROWS)
    chats = write_conversations(context.directory / "chats.jsonl", conversations(_ROWS, SHORT))
    text = write_text(context.directory / "text.txt", _ROWS * _SAMPLE_TOKENS)
    adapter = "base", "--adapter", "r=8", "--name"
    jobs = {
        "dpo": (*adapter, "dpo", "--objective", "dpo", "--data", pairs),
        "pre-training": ("scratch", "--data", f"text:{text}", "--max-length", _SAMPLE_TOKENS),
        "rehearsal": (*adapter, "rehearsal", "--data", chats),
    }
    with context.deadline("starting", _START_S):
        node = Node(context, "node", context.settings.device)
        node.import_model("base", shape)
        node.import_model("scratch", shape, "--from-scratch")
        context.release_checkpoints()
    failed = []
    with context.sharing_card("training", _LIMIT_S):
        for name, words in jobs.items():
            context.stage = f"running {name}"
            try:
                _train(context, node, name, words)
            except Failed as error:
                context.say(f"{name} FAILED: {str(error)[-400:]}")
                failed.append(name)
    if failed:
        raise Failed(f"these jobs failed: {', '.join(failed)}")
    node.check_log()


def _train(context: Context, node: Node, name: str, words: tuple[object, ...]) -> None:
    began = time.monotonic()
    training = node.start("train", *words, "--epochs", 2)
    lines = read_until(training, lambda line: line.get("event") == "done", JOB_S)
    losses = [line["loss"] for line in lines if "epoch" in line]
    if not losses or not all(loss is not None and math.isfinite(loss) for loss in losses):
        raise Failed(f"it has no finite loss: {json.dumps(lines)}")
    steps, seconds = lines[-1]["steps"], time.monotonic() - began
    context.record(**{name: {"steps": steps, "losses": losses, "seconds": seconds}})
    context.say(f"{name}: {steps} steps in {seconds:.0f} s, last loss {losses[-1]:.3f}")
