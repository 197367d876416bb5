"""A rare spelling of a label joins the usual one. Between common ones, the user decides."""

import string
from pathlib import Path

import numpy as np
import pytest

from p2pnet.base.command_advice import UnclearSpellingsError
from p2pnet.cli.error_messages import message_of
from p2pnet.data.datasets import open_data, open_samples
from p2pnet.data.label_spellings import Merging, Spellings, merge_spellings
from p2pnet.data.labels import numbering, remap_labels
from p2pnet.errors import UsageError

PERSIAN = "\u0645\u06cc\u200c\u0631\u0648\u0645"  # with a zero-width non-joiner


def table(path: Path, labels: list[str]) -> str:
    path.write_text("a,label\n" + "".join(f"1,{label}\n" for label in labels), "utf-8")
    return str(path)


@pytest.mark.parametrize(
    ("usual", "other"),
    [
        ("billing", "Billing"), ("Hall A", "hall  a"), ("top up", "topup"), ("1", "1.0"),
        ("late, wet", "Wet,late"), ("a|b", "b | a"), ("kapal\u0131", "KAPALI"),
        ("[spam]", "[Spam]"), ("Acme Inc", "Acme Inc."), ("ok", "\uff4f\uff4b"),
        ("spam", "spam\u200b"),
    ],
)  # fmt: skip
def test_the_commonest_or_known_spelling_counts(usual: str, other: str) -> None:
    assert merge_spellings({other: 1, usual: 3, "lost": 1}) == Merging({other: usual}, [])
    assert merge_spellings({usual: 3, "lost": 1}, [other]) == Merging({usual: other}, [])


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
    assert merge_spellings(dict.fromkeys(labels, 2)) == Merging({}, [])


@pytest.mark.parametrize(
    ("usual", "other", "is_rare"),
    [(3, 1, True), (20, 2, True), (900, 10, True), (2, 1, False), (19, 2, False), (900, 11, False)],
)
def test_only_a_rare_spelling_is_merged(usual: int, other: int, is_rare: bool) -> None:
    found = merge_spellings({"MW": usual, "mW": other, "kW": 5})
    assert found == (Merging({"mW": "MW"}, []) if is_rare else Merging({}, [("MW", "mW")]))


def test_a_common_spelling_does_not_join_a_models() -> None:
    assert merge_spellings({"K": 5, "k": 5}, ["K"]).unclear == [("K", "k")]
    assert merge_spellings({"k": 100}, ["K"]).unclear == [("K", "k")]


def test_a_model_that_knows_two_spellings_keeps_both() -> None:
    assert merge_spellings({"a": 1, "A": 99, "A.": 1}, ["A", "a"]) == Merging({}, [])
    assert list(map(Spellings(["A", "a", "b"]).label_of, ["a", "A.", "B"])) == ["a", "A.", "b"]


def test_a_file_with_two_common_spellings_stops_with_both_commands(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    ref = table(Path("a.csv"), ["K", "Q", "k", "q"] * 5)
    with pytest.raises(UnclearSpellingsError, match="'k' could be the label 'K'") as raised:
        open_data(ref)
    monkeypatch.setattr("sys.argv", ["p2pnet", "train", "pieces", "--data", ref])
    message = message_of(raised.value).replace('"', "'")
    for choice, labels in (("keep", [0, 1, 2, 3]), ("merge", [0, 1, 0, 1])):
        assert f"`p2pnet train pieces --data 'a.csv#spellings={choice}'`" in message
        assert open_data(f"{ref}#spellings={choice}")[1].tolist() == labels * 5
    with pytest.raises(UsageError, match="write spellings=keep or spellings=merge"):
        open_data(f"{ref}#spellings=yes")


def test_the_rows_of_all_files_count(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    table(tmp_path / "a.csv", ["spam", "ham"] * 3)
    table(tmp_path / "b.csv", ["Spam"])
    assert open_data(f"{tmp_path}/*.csv")[1].tolist() == [1, 0] * 3 + [1]
    assert "the label 'Spam' is read as 'spam', in 1 row" in caplog.text


@pytest.mark.parametrize(
    "labels",
    [[PERSIAN, "x"], ["\U0001f469\u200d\U0001f4bb", "\ue000"], ["true", "false", "unsure", "+1"]],
)
def test_labels_keep_their_characters(tmp_path: Path, labels: list[str]) -> None:
    assert open_samples(table(tmp_path / "a.csv", labels)).names.classes == tuple(sorted(labels))


def test_joiners_are_shown_and_find_the_class_of_an_earlier_network() -> None:
    assert numbering([PERSIAN, "a\x1bb"]) == f"{PERSIAN} = 0, a b = 1"
    known = ["a", PERSIAN.replace("\u200c", " ")]
    assert remap_labels(np.array([0]), [PERSIAN], known, "").tolist() == [1]
