"""The settings of a job's objective, and which networks can train it."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from p2pnet.errors import UsageError
from p2pnet.graph.adapters import adapters_of
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.language.generation.rollouts import why_not_deterministic
from p2pnet.language.objectives.rewards import CATALOGUE, reward_text
from p2pnet.log.jobs import DPO, GRPO, OBJECTIVES
from p2pnet.v1 import log_pb2

GROUP_SIZE_MAX, TEMPERATURE_MIN, TEMPERATURE_MAX = 256, 0.01, 100.0
_DEFAULTS: Mapping[str, Mapping[str, Any]] = {
    DPO: {"beta": 0.1},
    # With TRL's defaults, which are twice as large, a CPU's step takes eight times as long.
    GRPO: {"reward": (), "group_size": 4, "temperature": 1.0, "reply_length": 128},
}


def objective_terms(options: Mapping[str, Any]) -> log_pb2.Objective:
    """Converts the `ObjectiveOptions` that a user has given. Raises UsageError."""
    given = dict(options)
    kind = given.pop("objective", "")
    if kind and kind not in OBJECTIVES:
        raise UsageError(f"an objective is dpo or grpo, not {kind!r}")
    for owner, defaults in _DEFAULTS.items():
        if owner != kind and (unused := [name for name in defaults if name in given]):
            raise UsageError(f"--{unused[0].replace('_', '-')} needs --objective {owner}")
    settings = {**_DEFAULTS.get(kind, {}), **given}
    if kind == GRPO:
        if not settings["reward"]:
            raise UsageError(f"grpo needs --reward: give {CATALOGUE}")
        settings["reward"] = reward_text(settings["reward"])
        settings["reply_tokens"] = settings.pop("reply_length")
    try:
        terms = log_pb2.Objective(kind=kind, **settings)
    except (TypeError, ValueError):  # from protobuf
        raise UsageError(f"the settings of {kind} must be positive numbers: {given}") from None
    _check_settings(terms)
    return terms


def _check_settings(terms: log_pb2.Objective) -> None:
    if terms.kind == DPO and not 0 < terms.beta < math.inf:
        raise UsageError(f"beta must be above 0, such as 0.1, not {terms.beta}")
    if terms.kind == GRPO and not (
        2 <= terms.group_size <= GROUP_SIZE_MAX
        and TEMPERATURE_MIN <= terms.temperature <= TEMPERATURE_MAX
        and terms.reply_tokens
    ):
        raise UsageError(
            f"grpo needs a group size of 2 to {GROUP_SIZE_MAX}, a temperature of {TEMPERATURE_MIN} "
            f"to {TEMPERATURE_MAX:g}, and a reply length of at least 1"
        )


def check_network(graph: CompiledGraph, terms: log_pb2.Objective) -> None:
    """Raises UsageError unless a network can train an objective. Clients and peers both ask."""
    _check_settings(terms)
    kind, name = terms.kind, graph.name
    if not adapters_of(graph):
        raise UsageError(f"{kind} trains an adapter, and {name} is none: add --adapter r=8")
    if not graph.is_packed:
        raise UsageError(
            f"{kind} needs a language model with a max_length, and {name} has none: train a new "
            "adapter with --max-length"
        )
    if not graph.rounds:
        raise UsageError(
            f"{kind} trains in rounds, and {name} does not: run `p2pnet "
            f"merge {name} --name NEW`, and train NEW with --adapter r=8,rounds=auto"
        )
    if kind == GRPO and (why := why_not_deterministic(graph)):
        raise UsageError(f"replays of grpo could not sample the same replies from {name}: {why}")
