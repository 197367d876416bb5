"""A label takes one pass for each branch, and has its probability among the labels."""

import asyncio
import math

import numpy as np
import pytest
from chat_models import ALTERNATING, VOCABULARY, ScriptedReplyModel

from p2pnet.language.generation import generator
from p2pnet.language.generation.label_decoding import LabelTrie

pytestmark = pytest.mark.runs_on("virtual asyncio")

LABELS = LabelTrie({"card": [1, 2, 3, 0], "card_lost": [1, 2, 3, 4, 5, 6, 0], "fee": [7, 8, 0]})


class Model(ScriptedReplyModel):
    """Has the same logits everywhere, which favour a token of no label."""

    def __init__(self):
        super().__init__(ALTERNATING)
        self.chunks = []

    async def should_move(self, session: bytes) -> bool:
        return False

    async def try_once(self, inputs, part):
        self.chunks.append(next(iter(inputs.values()))[0].tolist())
        await asyncio.sleep(0)  # other rows are sent meanwhile
        logits = np.zeros((1, 1, VOCABULARY), np.float32)
        logits[0, 0, [1, 4, 99]] = math.log(3), math.log(4), 20
        return part.choice.of(logits)


async def test_only_new_tokens_up_to_the_last_branch_are_computed():
    model = Model()
    for question in (60, 61):
        found = await model.choose([50, 51, question], LABELS)
        assert found == ("card_lost", pytest.approx(3 / 4 * 4 / 5))
    assert model.chunks == [[50, 51, 60], [1, 2, 3], [61], [1, 2, 3]]


async def test_concurrent_rows_feed_single_tokens_which_a_host_can_batch():
    model = Model()
    found = await asyncio.gather(*(model.choose([50, question], LABELS) for question in (60, 61)))
    assert found == [("card_lost", pytest.approx(3 / 4 * 4 / 5))] * 2
    assert model.chunks == [[50, 60], [50, 61], [1], [1], [2], [2], [3], [3]]


@pytest.mark.parametrize("top_k", [1, 3])
async def test_labels_outside_the_top_logits_count(monkeypatch, top_k):
    monkeypatch.setattr(generator, "BATCHED_TOP_K", top_k)
    assert await Model().choose([50, 51], LABELS) == ("card_lost", pytest.approx(0.6))
