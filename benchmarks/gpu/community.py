"""A founder and a volunteer train an adapter and verify each other; the release then answers."""

from __future__ import annotations

import json
import time
from dataclasses import replace
from functools import partial
from pathlib import Path

from benchmarks.community.machines import Event
from benchmarks.gpu.conversations import SHORT, conversations, write_conversations
from benchmarks.gpu.node import Node, next_event
from benchmarks.gpu.part import Context, Part
from benchmarks.gpu.vocabulary import WORDS
from benchmarks.processes import Failed

_START_S, _LIMIT_S = 150.0, 180.0
_ROWS, _EPOCHS = 64, 200  # far more than needed, so the volunteer may get ready late
_GREETING = WORDS[0]  # every reply begins with it
_RELEASED = "one-step"
_LEARNED_AFTER = 20  # steps
_COUNTED_ROUNDS = 3
_DISAGREEMENTS = "disputed", "condemned", "unstable", "referee_faulty"
_PENALTIES = "suspended", "quarantined"
_POLL_S = 0.5


def part_of(name: str, shape: str, volunteer_device: str) -> Part:
    """The part in which the volunteer computes on that device."""
    return Part(name, partial(_check, shape, volunteer_device), (shape,))


def _check(shape: str, volunteer_device: str, context: Context) -> None:
    rows = conversations(_ROWS, SHORT)
    rows = [replace(row, reply=f"{_GREETING} {row.reply}") for row in rows]
    data = write_conversations(context.directory / "data.jsonl", rows)
    with context.deadline("starting", _START_S):
        founder = Node(context, "founder", context.settings.device)
        volunteer = Node(context, "volunteer", volunteer_device, founder.link)
        founder.import_model("base", shape)
        context.release_checkpoints()
    with context.sharing_card("training in rounds of one step", _LIMIT_S):
        _train(context, founder, volunteer, data, _RELEASED, "r=8,lr=0.003,rounds=1")
        context.stage = "training in rounds of five steps"
        _train(context, founder, volunteer, data, "five-steps", "r=8,rounds=5")
        context.stage = "releasing and answering"
        founder.run("propose", "--release", "latest", "--of", _RELEASED, "--no-compare")
        while not volunteer.run("status")["release"]:
            time.sleep(_POLL_S)
        options = "--message", rows[0].prompt, "--temperature", 0, "--tokens", 8
        answer = volunteer.run("chat", "club", *options)["answer"]
    context.record(answer=answer)
    if not answer.startswith(_GREETING):
        raise Failed(f"the release has not learned to begin with {_GREETING!r}: {answer!r}")
    founder.check_log()
    volunteer.check_log()
    context.say("released, and the volunteer gets the learned answer")


def _train(
    context: Context, founder: Node, volunteer: Node, data: Path, name: str, adapter: str
) -> None:
    """Trains until some of the volunteer's updates have been verified and committed."""
    events, began = founder.follow_events(), time.monotonic()
    sizes = "--batch-size", 8, "--epochs", _EPOCHS, "--schedule", "constant", "--rehearsal", 0
    job = "base", "--adapter", adapter, "--name", name, "--data", data, *sizes
    steps = founder.run("train", *job, "--detach")["steps"]
    counted = step = 0
    while counted < _COUNTED_ROUNDS or step < _LEARNED_AFTER:
        event = next_event(events)
        if event["event"] in _DISAGREEMENTS or (event["event"] == "repeated" and event["reason"]):
            raise Failed(f"the nodes disagree: {json.dumps(event)}")
        if event.get("network") != name:
            continue
        if event["event"] == "round_over":
            counted += volunteer.peer_id in event["counted"]
        elif event["event"] == "committed":
            step = event["step"]
        if step >= steps:
            raise Failed(f"the job ended, and the volunteer counted in {counted} rounds")
    founder.run("stop", name)
    events.end()
    volunteers = founder.run("status", name)["volunteers"]
    _check_standing(volunteers)
    verified, trained = volunteers["verified_samples"], volunteers["trained_samples"]
    context.record(**{name: {"verified_samples": verified, "trained_samples": trained}})
    context.say(
        f"{adapter}: {verified} of {trained} samples verified, none rejected, "
        f"in {time.monotonic() - began:.0f} s"
    )


def _check_standing(volunteers: Event) -> None:
    is_penalized = any(peer["standing"] in _PENALTIES for peer in volunteers["peers"])
    if is_penalized or not volunteers["verified_samples"]:
        raise Failed(f"the volunteer's updates did not pass: {json.dumps(volunteers)}")
