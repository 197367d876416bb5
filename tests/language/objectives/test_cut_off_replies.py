"""GRPO gives nothing for a reply that is cut off at the right number."""

from types import SimpleNamespace

import numpy as np
import pytest
from scripted_model import tokenizer_files

from p2pnet.language.generation.rollouts import Reply
from p2pnet.language.objectives import grpo
from p2pnet.language.objectives.rewards import parse_reward, reward_text
from p2pnet.language.text.tokenizer import PretrainedTokenizer
from p2pnet.v1.log_pb2 import Objective

TOKENIZER = PretrainedTokenizer(tokenizer_files())


@pytest.mark.parametrize(("length", "cut_off_score"), [(9, 0), (8, 1)])
def test_the_same_text_is_scored_by_whether_it_ends(monkeypatch, length, cut_off_score):
    right, wrong, end = TOKENIZER.encode("So 41"), TOKENIZER.encode("So 77"), min(TOKENIZER.ends)

    def sample_groups(*_, **__):
        yield 1.0
        return [[Reply(each, np.zeros(0)) for each in ([*right, end], right, [*wrong, end], [end])]]

    groups = []
    monkeypatch.setattr(grpo, "sample_groups", sample_groups)
    monkeypatch.setattr(grpo, "prompts_of", lambda *_: [(TOKENIZER.encode("Q"), "41")])
    monkeypatch.setattr(grpo.Grpo, "weighted", lambda _, graph, found: groups.extend(found))
    terms = Objective(reward="number", reply_tokens=length)
    graph, rows = SimpleNamespace(max_length=64, context_tokens=64), np.arange(1)
    trainer = SimpleNamespace(runner=SimpleNamespace(graph=graph))
    list(grpo.Grpo(terms, TOKENIZER).at([range(1)]).batch(trainer, (rows, rows), rows, "seed"))
    assert [group.rewards for group in groups] == [[1, cut_off_score, 0, 0]]


def test_a_model_without_an_end_token_need_not_end():
    tokenizer = SimpleNamespace(ends=frozenset())
    assert parse_reward(reward_text("number")).is_scored(tokenizer, [7] * 9, 9)
