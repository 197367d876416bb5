"""A review finds held-out questions and duplicates in any script."""

from __future__ import annotations

import random
import unicodedata

import pytest

from p2pnet.language.feedback.review import ValidationIndex, duplicate_key
from p2pnet.language.text.suffix_array import SuffixArray

VIETNAMESE = "Thị trưởng của cảng này là ai?"
DECOMPOSED = unicodedata.normalize("NFD", VIETNAMESE)


@pytest.mark.parametrize(
    ("held_out", "question", "is_found"),
    [
        ("Where does the ferry stop?", "where does the  FERRY stop", True),
        ("What is 1200 + 3400?", "What is 1200 - 3400?", False),
        ("这座城市最长的河是哪一条？", "这座城市最长的河是哪一条？", True),
        ("为什么？", "为什么？", False),  # too short to count with another answer
        ("この町で一番長い川はどれですか？", "この町で一番長い川はどれですか", True),
        (VIETNAMESE, DECOMPOSED, True),
        ("इस साल पुरी में कितने लोग रहते हैं?", "इस साल पारा में कितने लोग रहते हैं?", False),
    ],
    ids=["English", "sums", "Chinese", "short", "Japanese", "Vietnamese", "Hindi"],
)
def test_a_question_with_a_new_answer(held_out, question, is_found):
    index = ValidationIndex([f"user\n{held_out}\nassistant\nold"])
    assert index.overlaps([("user", question), ("assistant", "new")]) == is_found


def test_a_decomposed_text_is_a_duplicate():
    assert duplicate_key([("user", VIETNAMESE)]) == duplicate_key([("user", DECOMPOSED)])


def test_a_short_question_needs_its_answer_in_the_same_sample():
    index = ValidationIndex(["Why? Because.", "When? Now."])
    for answer, is_found in (("because", True), ("now", False), ("?", False)):
        assert index.overlaps([("user", "why"), ("assistant", answer)]) == is_found


@pytest.mark.parametrize("count", [0, 1, 40])
def test_the_index_returns_only_the_texts_that_have_a_phrase_of_common_words(count):
    rng = random.Random(count)
    texts = [" ".join(rng.choices("ab", k=rng.randrange(20))) for _ in range(count)] * 2
    index = SuffixArray(texts)
    for _ in range(200):
        phrase = " ".join(rng.choices("ab", k=rng.randint(1, 9)))
        assert set(index.find(phrase)) == {at for at, text in enumerate(texts) if phrase in text}
