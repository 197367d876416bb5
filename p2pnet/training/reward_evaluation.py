"""Scores a model's greedy replies with a reward, for `evaluate --reward` and for validation."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from typing import NamedTuple

from p2pnet.base.tasks import for_each
from p2pnet.client.inference.routing import InferenceRouter
from p2pnet.client.session import Session
from p2pnet.data.arrays import Array
from p2pnet.errors import UsageError
from p2pnet.language.data.prompts import prompts_of
from p2pnet.language.generation.generator import TextGenerator
from p2pnet.language.generation.prefill_decode import TEXTS_MAX
from p2pnet.language.import_export import tokenizer_of
from p2pnet.language.objectives.rewards import parse_reward
from p2pnet.training.evaluation import SampleLosses
from p2pnet.v1 import log_pb2
from p2pnet.vnode.inference.sampling import Sampling


async def score_replies(
    session: Session,
    terms: log_pb2.Objective,
    router: InferenceRouter,
    x: Array,
    y: Array,
    step: int,
    progress: Callable[[int, int], object] = lambda done, total: None,
    losses: SampleLosses | None = None,
) -> RewardScore:
    """Has the hosts reply to the samples of a `PromptEncoder`, with the weights after `step`.

    Raises:
        UsageError: there are no samples, or they do not fit the network or the reward.
        RemoteError: the hosts do not answer.
    """
    if not (count := len(y)):
        raise UsageError("there is no data to evaluate on")
    reward = parse_reward(terms.reward)
    sampling = Sampling(tokens=terms.reply_tokens, temperature=0)
    tokenizer = await tokenizer_of(session, router.graph)
    generator = TextGenerator(router, tokenizer, together=True, background=True)
    await generator.check(sampling)
    router.require_step(step)
    results: list[tuple[float, int, bool]] = []
    all_verdicts: list[list[bool]] = []

    async def answer_row(row: int) -> None:
        ((prompt, answer),) = prompts_of(x[row : row + 1], y[row : row + 1])
        if needed := reward.unmet_need(answer):
            raise UsageError(
                f"the data was tokenized for another reward, and an answer is not {needed}: "
                "name its source instead"
            )
        reply = [token async for token, _ in generator.sample(prompt, sampling)]
        text = reward.reply_text(tokenizer, prompt, reply)
        verdicts = await asyncio.to_thread(reward.verdicts, text, answer)
        if not reward.is_scored(tokenizer, reply, terms.reply_tokens):
            verdicts = [False] * len(verdicts)
        all_verdicts.append(verdicts)
        results.append((reward.score(verdicts), len(reply), reply[-1] not in tokenizer.ends))
        if losses is not None:
            losses[row] = 1 - results[-1][0]
        progress(len(results), count)

    progress(0, count)
    await for_each(range(count), answer_row, TEXTS_MAX)
    # An exact sum does not depend on the order in which the replies ended.
    mean, length, cut_off = (math.fsum(column) / count for column in zip(*results, strict=True))
    correct = sum(earned == 1 for earned, _, _ in results)
    score = log_pb2.JobScore(step=step, loss=1 - mean, correct=correct, answers=count)
    names = terms.reward.split("\n")
    shares = [sum(column) / count for column in zip(*all_verdicts, strict=True)]
    return RewardScore(score, mean, length, cut_off, dict(zip(names, shares, strict=True)))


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
