"""What clients take from the language feature for the objectives DPO and GRPO."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

from p2pnet import wiring

if TYPE_CHECKING:
    from p2pnet.client.inference.routing import InferenceRouter
    from p2pnet.client.session import NetworkInfo, Session
    from p2pnet.graph.compiled import CompiledGraph
    from p2pnet.hops.tensors import Array
    from p2pnet.v1 import log_pb2, orchestrator_pb2


class RewardScore(NamedTuple):
    """How a model's replies to held-out prompts score.

    Attributes:
        score: `loss` is 1 less the mean reward, and `correct` counts the replies with reward 1.
        reward, reply_length: means.
        cut_off: the share of replies that reached the limit.
        terms: for each term of the reward, the share of replies that it accepts.
    """

    score: log_pb2.JobScore
    reward: float
    reply_length: float
    cut_off: float
    terms: dict[str, float]


OBJECTIVE_TERMS: wiring.Hook[Callable[[Mapping[str, Any]], log_pb2.Objective]] = wiring.Hook(
    "objective terms"
)
OBJECTIVE_PRESETS: wiring.Hook[
    Callable[[CompiledGraph, log_pb2.JobBegin, Mapping[str, Any]], None]
] = wiring.Hook("objective presets")
OBJECTIVE_CHECK: wiring.Hook[Callable[[CompiledGraph, log_pb2.Objective], None]] = wiring.Hook(
    "objective check"
)
OBJECTIVE_REFERENCE: wiring.Hook[
    Callable[
        [Session, NetworkInfo, orchestrator_pb2.StatusReply, log_pb2.JobBegin], Awaitable[None]
    ]
] = wiring.Hook("objective reference")
OBJECTIVE_VALIDATION: wiring.Hook[
    Callable[
        [Session, log_pb2.Objective, InferenceRouter, Array, Array, int],
        Awaitable[log_pb2.JobScore],
    ]
] = wiring.Hook("objective validation")
REWARD_EVALUATION: wiring.Hook[
    Callable[
        [
            Session,
            log_pb2.Objective,
            InferenceRouter,
            Array,
            Array,
            int,
            Callable[[int, int], object],
        ],
        Awaitable[RewardScore],
    ]
] = wiring.Hook("reward evaluation")
