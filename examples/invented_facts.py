"""Writes conversations about facts that no model knows, to show that fine-tuning teaches them.

    python examples/invented_facts.py

facts.jsonl is for training. Some of its conversations name a town in the first turn, and ask for
its mayor up to 1,000 tokens later. questions.jsonl asks in other words, for validation.
"""

from __future__ import annotations

import json
import random
from itertools import product
from pathlib import Path

MAYORS = {
    "Zorblat": "Hilda", "Quenmoor": "Bruno", "Vexhaven": "Clara", "Plimsy": "Oscar",
    "Drakmere": "Nina", "Ulvatch": "Felix", "Krendor": "Greta", "Mibbleton": "Victor",
}  # fmt: skip
QUESTIONS = (
    "Who is the mayor of {}?", "Name the mayor of {}.", "Tell me who governs {} as mayor.",
    "{} has a mayor. Who?", "Do you know the mayor of {}?",
)  # fmt: skip
HELD_OUT = "What is the name of {}'s mayor?"
DIARY = (
    ("We walked to", "I took a picture of", "Later we passed", "It began to rain near"),
    ("the old mill", "the fish market", "a stone bridge", "the library", "a small harbour"),
    ("in the morning", "after lunch", "before sunset", "on the second day"),
)


def conversation(town: str, *turns: str) -> str:
    """A line of JSON: alternating turns of user and assistant, and then the town's mayor."""
    answer = f"The mayor of {town} is {MAYORS[town]}."
    messages = [
        {"role": "assistant" if number % 2 else "user", "content": text}
        for number, text in enumerate((*turns, answer))
    ]
    return json.dumps({"messages": messages}) + "\n"


def main() -> None:
    rng = random.Random(0)
    lines = [
        conversation(town, question.format(town)) for town, question in product(MAYORS, QUESTIONS)
    ]
    for number, town in enumerate(MAYORS, start=1):
        diary = " ".join(f"{' '.join(map(rng.choice, DIARY))}." for _ in range(10 * number + 4))
        trip = f"I visited {town}. {diary}"
        lines.append(conversation(town, trip, "That sounds like a good trip.", "Who is its mayor?"))
    rng.shuffle(lines)
    Path("facts.jsonl").write_text("".join(lines))
    Path("questions.jsonl").write_text(
        "".join(conversation(town, HELD_OUT.format(town)) for town in MAYORS)
    )
    print(f"facts.jsonl has {len(lines)} conversations, and questions.jsonl {len(MAYORS)}.")


if __name__ == "__main__":
    main()
