"""Writes questions about colors, to show that GRPO teaches a model to answer them briefly.

    python examples/reward_task.py [SEED]

problems.jsonl is for training. held_out.jsonl has other problems, for validation.
"""

from __future__ import annotations

import json
import random
import sys
from itertools import product
from pathlib import Path

SIZES = {"problems.jsonl": 128, "held_out.jsonl": 100}
NAMES = ("Anna", "Ben", "Clara", "David", "Emma", "Felix", "Greta", "Hugo")
COLORS = ("red", "blue", "green", "yellow", "black", "white")
THINGS = ("car", "hat", "door", "bag", "cup", "shirt", "bike", "boat")
QUESTION = "{} has a {} {}. What color is it? Answer with one word."


def main(seed: int = 0) -> None:
    facts = product(NAMES, COLORS, THINGS)
    rows = [{"prompt": QUESTION.format(*fact), "answer": fact[1]} for fact in facts]
    random.Random(seed).shuffle(rows)
    for name, size in SIZES.items():
        Path(name).write_text("".join(json.dumps(rows.pop()) + "\n" for _ in range(size)))
        print(f"{name} has {size} problems.")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:2]))
