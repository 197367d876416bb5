"""Group Relative Policy Optimization (Shao et al., "DeepSeekMath", 2024, arXiv 2402.03300).

A reply's advantage is its reward, standardized within the group of replies to its prompt. As by
default in TRL, the loss is a mean over all tokens of a batch's replies, without a KL penalty.

Replies are sampled from the weights at the round's start, since later ones depend on how the CPU
rounds. So they age during the inner loop, and a token is weighted by the ratio of its new to its
old probability, up to a limit (CISPO; MiniMax, 2025, arXiv 2506.13585). PPO's clipping learns less
from a long round, and is discontinuous: rounding could make honest replays disagree.
"""

from __future__ import annotations

import hashlib
import math
from collections import Counter
from collections.abc import Generator, Sequence
from copy import copy
from itertools import chain
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from p2pnet.compute.token_weights import TokenWeights
from p2pnet.data.token_samples import Array
from p2pnet.errors import UsageError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.language.data.preferences import Completion
from p2pnet.language.data.prompts import prompts_of
from p2pnet.language.generation.rollouts import Reply, sample_groups, why_not_here
from p2pnet.language.objectives.packs import pack_items
from p2pnet.language.objectives.rewards import parse_reward
from p2pnet.language.text.tokenizer import Tokenizer
from p2pnet.v1 import log_pb2
from p2pnet.v1.pnode_pb2 import RolloutTotals
from p2pnet.vnode.training.objective import Objective, WeightedBatch
from p2pnet.vnode.training.step_events import Metrics

if TYPE_CHECKING:
    from p2pnet.vnode.training.local_trainer import LocalTrainer
    from p2pnet.vnode.training.stage_runner import StageRunner

RATIO_MAX = 2.0
_STD_FLOOR = 1e-4  # TRL's


class Group(NamedTuple):
    """A prompt, its replies, and their rewards."""

    prompt: list[int]
    replies: Sequence[Reply]
    rewards: Sequence[float]

    @property
    def has_signal(self) -> bool:
        """Whether some replies are better than others."""
        return len(set(self.rewards)) > 1


class Grpo(Objective):
    """Samples, scores and weights replies. Raises UsageError for an invalid reward."""

    def __init__(self, terms: log_pb2.Objective, tokenizer: Tokenizer) -> None:
        self._terms, self._tokenizer, self._reward = terms, tokenizer, parse_reward(terms.reward)
        self._positions: Sequence[int] = ()

    def at(self, positions: Sequence[range]) -> Grpo:
        placed = copy(self)
        placed._positions = list(chain(*positions))
        return placed

    def check_machine(self, frozen: StageRunner) -> None:
        if why := why_not_here(frozen):
            raise UsageError(f"it cannot sample replies for grpo: {why}")

    def batch(
        self, fixed: LocalTrainer, data: tuple[Array, Array], rows: Array, seed: str
    ) -> Generator[float, None, WeightedBatch]:
        terms, graph = self._terms, fixed.runner.graph
        reward, tokenizer = self._reward, self._tokenizer
        prompts, answers = zip(*prompts_of(data[0][rows], data[1][rows]), strict=True)
        size, longest = terms.group_size, min(graph.max_length + 1, graph.context_tokens)
        positions = [self._positions[row] for row in rows]  # so any peer samples the same replies
        sampled = yield from sample_groups(
            fixed.runner,
            prompts,
            [[_seed(f"{seed} {position} {at}") for at in range(size)] for position in positions],
            temperature=terms.temperature,
            max_tokens=[max(1, min(terms.reply_tokens, longest - len(each))) for each in prompts],
            ends=tokenizer.ends,
        )
        groups = []
        for prompt, answer, replies in zip(prompts, answers, sampled, strict=True):
            texts = [reward.reply_text(tokenizer, prompt, each.tokens) for each in replies]
            scores = {text: reward(text, answer) for text in set(texts)}
            rewards = [
                scores[text] if reward.is_scored(tokenizer, tokens, terms.reply_tokens) else 0.0
                for text, (tokens, _) in zip(texts, replies, strict=True)
            ]
            groups.append(Group(prompt, replies, rewards))
            yield 1.0
        return self.weighted(graph, groups)

    def weighted(self, graph: CompiledGraph, groups: Sequence[Group]) -> WeightedBatch:
        """The batch for some rollouts. Its loss is 1 less the mean reward.

        Replies without an advantage have no gradient, and equal ones the same: each is computed at
        most once.
        """
        replies = [reply for group in groups for reply in group.replies]
        rewards = [reward for group in groups for reward in group.rewards]
        totals = RolloutTotals(
            groups=len(groups),
            groups_without_signal=sum(not group.has_signal for group in groups),
            replies=len(replies),
            reward=math.fsum(rewards),
            reply_tokens=sum(len(reply.tokens) for reply in replies),
            cut_off=sum(reply.tokens[-1] not in self._tokenizer.ends for reply in replies),
        )
        rollouts = [each for group in groups if group.has_signal for each in _distinct(group)]
        packs = pack_items(graph, [[each.completion] for each in rollouts])
        scale = sum(len(each.logprobs) for each in rollouts) / totals.reply_tokens
        weights = [
            _ReplyWeights([rollouts[at] for at in pack.items], scale, self._terms.temperature)
            for pack in packs
        ]
        metrics = Metrics(1 - totals.reward / len(replies), rewards.count(1), len(replies))
        return WeightedBatch([pack.arrays for pack in packs], weights, lambda: metrics, totals)


def _seed(name: str) -> int:
    return int.from_bytes(hashlib.sha256(name.encode()).digest()[:8])


class _Rollout(NamedTuple):
    completion: Completion
    logprobs: Array  # when it was sampled
    advantage: float  # summed over its repetitions


def _distinct(group: Group) -> list[_Rollout]:
    rewards = np.array(group.rewards)
    advantages = (rewards - rewards.mean()) / (rewards.std(ddof=1) + _STD_FLOOR)
    keys = [tuple(reply.tokens) for reply in group.replies]
    return [
        _Rollout(Completion(group.prompt, list(key)), group.replies[at].logprobs, times * advantage)
        for key, times in Counter(keys).items()
        if (advantage := float(advantages[(at := keys.index(key))]))
    ]


class _ReplyWeights(TokenWeights):
    """`scale` turns the mean over the packed tokens into one over those of all replies."""

    def __init__(self, rollouts: Sequence[_Rollout], scale: float, temperature: float) -> None:
        self.temperature = temperature
        self._old = np.concatenate([each.logprobs for each in rollouts])
        self._advantages = scale * np.concatenate(
            [np.full(len(each.logprobs), each.advantage) for each in rollouts]
        )

    def of(self, logprobs: Array) -> Array:
        ratios = np.exp(logprobs.astype(np.float64) - self._old)
        weights: Array = np.minimum(ratios, RATIO_MAX) * self._advantages
        return weights
