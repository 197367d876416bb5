"""Writes simple questions, to show that GRPO teaches a model to answer them.

    python examples/reward_task.py [SEED] [--task colors|boxes|larger|owners|reasons]

problems.jsonl is for training. held_out.jsonl has other problems, for validation.
"""

from __future__ import annotations

import argparse
import json
import random
from collections.abc import Iterator
from itertools import permutations, product
from pathlib import Path

SIZES = {"problems.jsonl": 128, "held_out.jsonl": 100}
NAMES = ("Anna", "Ben", "Clara", "David", "Emma", "Felix", "Greta", "Hugo")
COLORS = ("red", "blue", "green", "yellow", "black", "white")
THINGS = ("car", "hat", "door", "bag", "cup", "shirt", "bike", "boat")


def colors() -> Iterator[tuple[str, str]]:
    for name, color, thing in product(NAMES, COLORS, THINGS):
        yield f"{name} has a {color} {thing}. What color is it? Answer with one word.", color


def boxes() -> Iterator[tuple[str, str]]:
    for red, blue in permutations(range(10, 100), 2):
        facts = f"The red box holds {red} nails and the blue box {blue}."
        for color, nails in (("red", red), ("blue", blue)):
            yield f"{facts} How many are in the {color} box?", str(nails)


def larger() -> Iterator[tuple[str, str]]:
    for numbers in permutations(range(10, 100), 2):
        yield "Which is larger, {} or {}?".format(*numbers), str(max(numbers))


def owners() -> Iterator[tuple[str, str]]:
    for names, things in product(permutations(NAMES, 2), permutations(THINGS, 2)):
        facts = f"{names[0]} has a {things[0]} and {names[1]} has a {things[1]}."
        for name, thing in zip(names, things, strict=True):
            yield f"{facts} Who has the {thing}?", name


def reasons() -> Iterator[tuple[str, str]]:
    """Open questions, for a reward that reads no answer."""
    for name, color, thing in product(NAMES, COLORS, THINGS):
        yield f"Why might {name} want a {color} {thing}? Answer briefly.", ""


TASKS = {"colors": colors, "boxes": boxes, "larger": larger, "owners": owners, "reasons": reasons}


def main(seed: int = 0, task: str = "colors") -> None:
    rows = [{"prompt": prompt, "answer": answer} for prompt, answer in TASKS[task]()]
    random.Random(seed).shuffle(rows)
    for name, size in SIZES.items():
        Path(name).write_text("".join(json.dumps(rows.pop()) + "\n" for _ in range(size)))
        print(f"{name} has {size} problems.")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Writes questions and answers for GRPO.")
    parser.add_argument("seed", nargs="?", type=int, default=0)
    parser.add_argument("--task", choices=TASKS, default="colors")
    main(**vars(parser.parse_args()))
