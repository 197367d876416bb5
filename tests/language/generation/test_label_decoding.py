"""A label takes one query for each branch, and has its probability among the labels."""

import math

import numpy as np
import pytest

from p2pnet.client.inference.packs import Row
from p2pnet.errors import TooLongError
from p2pnet.language.generation.label_decoding import LabelTrie
from p2pnet.vnode.inference.top_logits import token_score

LABELS = LabelTrie({"card": [1, 2, 3, 0], "card_lost": [1, 2, 3, 4, 5, 6, 0], "fee": [7, 8, 0]})


def chosen(labels, context):
    """The result and the texts, for logits that favour a token of no label."""
    logits = np.zeros(100, np.float32)
    logits[[1, 4, 99]] = math.log(3), math.log(4), 20
    row, texts = Row(labels.choose([50, 51], context)), []
    while query := row.query:
        texts.append(query.tokens.tolist())
        row.add(np.array([token_score(logits, query.targets[-1], query.choices)]), is_last=True)
    return row.result, texts


def test_only_tokens_up_to_the_last_branch_are_computed():
    found, texts = chosen(LABELS, 5)
    assert found == ("card_lost", pytest.approx(3 / 4 * 4 / 5))
    assert texts == [[50, 51], [50, 51, 1, 2, 3]]
    assert chosen(LabelTrie({"only": [1, 0]}), 5) == (("only", 1.0), [])


def test_a_branch_beyond_the_context_is_too_long():
    with pytest.raises(TooLongError):
        chosen(LABELS, 4)
