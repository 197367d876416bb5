"""Which whole replies are right, what is wrong in the others, and how certain a share is."""

import numpy as np
import pytest
from tiny_language import language_graph

from p2pnet.data.token_samples import IGNORED
from p2pnet.training.evaluation import ErrorMetrics
from p2pnet.training.quality import paired_counts
from p2pnet.training.tasks.exact_match import differences, is_match, wilson_interval


def test_only_the_form_of_json_is_ignored():
    assert is_match('{"a": 1, "b": "ö"}', '{"b":"\\u00f6","a":1}')
    for expected, reply in (('{"a": 1}', '{"a": true}'), ("[1]", "[1"), ("fee", "Fee")):
        assert not is_match(expected, reply)


def test_a_mistake_is_the_field_that_differs():
    assert differences('{"a": 1, "b": 2}', '{"b": 2, "c": 3}') == [("a: 1", ""), ("", "c: 3")]
    assert differences("ask(name[A], pc[no])", "ask(name[A], pc[yes])") == [("pc[no]", "pc[yes]")]
    wrong = differences("ask(by[A, Inc.], pc[no])", "ask(by[B (C), Inc.], pc[no])")
    assert wrong == [("by[A, Inc.]", "by[B (C), Inc.]")]
    assert differences("[1, 2, 3]", "[1, 5, 3]") == [("2", "5")]
    assert differences("a, b", "a; b") == [("a, b", "a; b")]


def test_wilson_interval():
    assert wilson_interval(81, 263) == pytest.approx((0.2553, 0.3662), abs=1e-4)
    assert wilson_interval(0, 20) == pytest.approx((0, 0.1611), abs=1e-4)


def test_the_p_value_of_many_changes_is_close_to_the_exact_one(monkeypatch):
    counts = paired_counts.PairedCounts(3000, 1500, 220, 180)
    exact = counts.p_value
    monkeypatch.setattr(paired_counts, "EXACT_TEST_CHANGES_MAX", 0)
    assert counts.p_value == pytest.approx(exact, rel=0.01)


def test_every_token_of_the_last_reply_must_be_predicted():
    errors, targets = ErrorMetrics(language_graph()), np.array([IGNORED, 1, IGNORED, 2, 3])
    errors.add_reply(0, np.array([9, 2, 3]), targets)
    errors.add_reply(1, np.array([1, 2, 9]), targets)
    errors.add_reply(2, np.array([2, 3]), targets[-2:])  # a plain text
    assert errors.verbatim == {0: True, 1: False}
