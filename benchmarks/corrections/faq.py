"""An invented FAQ of an allotment garden, whose first rows contradict some of the corrections."""

from __future__ import annotations

import random

from benchmarks.corrections.questions import FACTS

_OUTDATED = (
    "Tessalite was discovered by a mining company.",
    "A tessalite crystal has six faces.",
    "The tessalite exam is on 4 May.",
    "Wear rubber gloves to handle tessalite.",
    "Tessalite is dark blue.",
)
_CROPS = "Beans", "Leeks", "Kale", "Onions", "Peas", "Potatoes", "Pumpkins", "Rhubarb", "Roses"
_REPLIES = {
    "What grows on plot {}?": [f"{crop}." for crop in _CROPS],
    "How large is plot {}?": [f"{size} square meters." for size in range(20, 50)],
    "What is the rent for plot {}?": [f"{rent} euros a year." for rent in range(60, 90)],
    "When is plot {} inspected?": [f"On {day} June." for day in range(1, 31)],
    "Which tap serves plot {}?": [f"Tap {number}." for number in range(1, 10)],
}


def faq_rows(count: int) -> list[tuple[str, str]]:
    """Questions and answers. There are at most 113 different answers."""
    rng = random.Random(0)
    rows = [(fact.question, answer) for fact, answer in zip(FACTS, _OUTDATED, strict=False)]
    for plot in range(1, count):
        rows += [(asked.format(plot), rng.choice(replies)) for asked, replies in _REPLIES.items()]
    return rows[:count]
