"""`train` says what to change when a GRPO job cannot learn from its rollouts."""

import pytest

from p2pnet.client.callbacks import rollouts_line
from p2pnet.inspection.job_json import rollouts_json
from p2pnet.training.rollout_figures import advice_on
from p2pnet.v1.log_pb2 import Objective
from p2pnet.v1.pnode_pb2 import RolloutTotals


def totals(without_signal=8, reward=0.0, cut_off=0):
    return RolloutTotals(
        step=4, groups=8, groups_without_signal=without_signal, replies=32, reward=reward,
        reply_tokens=80, cut_off=cut_off,
    )  # fmt: skip


def test_line_has_means_and_shares():
    line = "step 4: reward 0.250, 2.5 tokens a reply, 50% cut off, 75% of groups without signal"
    assert rollouts_line(rollouts_json(totals(6, 8, 16))) == line


@pytest.mark.parametrize(
    ("rounds", "expected"),
    [
        ([totals()], []),
        ([totals(7, 1, 16), totals(cut_off=16)], []),
        ([totals(0, 9), totals(), totals()], ["add easier prompts"]),
        ([totals(reward=32)] * 2, ["use harder prompts"]),
        ([totals(reward=8, cut_off=17)] * 2, ["--reply-length above 9", "raise --temperature"]),
    ],
)
def test_advice_follows_the_latest_rounds(rounds, expected):
    for advice, words in zip(advice_on(rounds, Objective(reply_tokens=9)), expected, strict=True):
        assert words in advice


@pytest.mark.parametrize(
    ("length", "last", "words"),
    [
        (9, totals(cut_off=32), "every reply is cut off and scores 0"),
        (9, totals(7, 1, 17), "cut off and score 0: raise"),
        (8, totals(7, 1, 32), "cut off: raise"),
    ],
)
def test_advice_says_whether_cut_off_replies_score(length, last, words):
    terms = Objective(reward="number", reply_tokens=length)
    (advice,) = advice_on([last] * 2, terms)
    assert words in advice
