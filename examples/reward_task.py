"""Writes questions whose answer is a number, to show that GRPO teaches a model to answer them.

    python examples/reward_task.py [SEED]

problems.jsonl is for training. held_out.jsonl has other problems, for validation.
"""

from __future__ import annotations

import json
import random
import sys
from pathlib import Path

SIZES = {"problems.jsonl": 1000, "held_out.jsonl": 200}
NAMES = ("Anna", "Ben", "Clara", "David", "Emma", "Felix", "Greta", "Hugo")
THINGS = ("apples", "books", "coins", "eggs", "hats", "keys", "pens", "shells")


def problem(rng: random.Random) -> tuple[str, int]:
    """A question about one of three amounts, and its answer."""
    names, thing = rng.sample(NAMES, 3), rng.choice(THINGS)
    amounts = dict(zip(names, rng.sample(range(2, 10), 3), strict=True))
    facts = " ".join(f"{name} has {amount} {thing}." for name, amount in amounts.items())
    asked = rng.choice(names)
    return f"{facts} How many {thing} does {asked} have?", amounts[asked]


def main(seed: int = 0) -> None:
    rng, answers = random.Random(seed), dict[str, int]()
    while len(answers) < sum(SIZES.values()):  # no question is in both files
        answers.update([problem(rng)])
    lines = [json.dumps({"prompt": key, "answer": value}) + "\n" for key, value in answers.items()]
    for name, size in SIZES.items():
        Path(name).write_text("".join(lines.pop() for _ in range(size)))
        print(f"{name} has {size} problems.")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:2]))
