"""Spellings that differ only in case, spacing or the order of tags are one label."""

import string

import pytest

from p2pnet.data.label_spellings import count_labels


@pytest.mark.parametrize(
    ("usual", "other"),
    [
        ("billing", "Billing"), ("Hall A", "hall  a"), ("top up", "topup"), ("1", "1.0"),
        ("late, wet", "Wet,late"), ("a|b", "b | a"), ("kapal\u0131", "KAPALI"),
        ("[spam]", "[Spam]"), ("Acme Inc", "Acme Inc."), ("ok", "\uff4f\uff4b"),
    ],
)  # fmt: skip
def test_the_commonest_or_known_spelling_counts(usual: str, other: str) -> None:
    counts = {other: 1, usual: 2, "lost": 1}
    assert count_labels(counts) == {usual: 3, "lost": 1}
    assert count_labels(counts, [other]) == {other: 3, "lost": 1}


@pytest.mark.parametrize(
    "labels",
    [
        ("1,5", "5,1", "15", "1 5", "1.5", "1", "01", "1.000", "10"),
        ("card", "card fee", "card_fee", "fee card", "C", "C+", "C++"),
        ("go(a, b, c, d)", "go(a, c, b, d)", "stop"),
        ("A, B", "B, A"),
        string.ascii_letters,
    ],
)
def test_different_labels_stay_apart(labels: tuple[str, ...]) -> None:
    assert count_labels(dict.fromkeys(labels, 2)) == dict.fromkeys(labels, 2)


def test_a_model_that_knows_two_spellings_keeps_both() -> None:
    assert count_labels({"a": 1, "A": 1}, ["A", "a"]) == {"a": 1, "A": 1}
