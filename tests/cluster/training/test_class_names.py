"""A table with class names as labels is trained through one node, and queried through another."""

from __future__ import annotations

import csv
from pathlib import Path

import numpy as np
import pytest
import yaml
from swarm import Swarm

FLOWERS = ("iris", "rose", "tulip")
SPEC = {
    "name": "flowers",
    "inputs": {"x": {"shape": [2]}},
    "nodes": [{"id": "out", "type": "Linear", "config": {"in_features": 2, "out_features": 3}}],
    "loss": {"id": "loss", "type": "CrossEntropyLoss"},
    "optimizer": {"type": "Adam", "lr": 0.1},
}


def table(path: Path, flowers: list[int], *, turned: bool = False) -> str:
    """Writes samples near each flower's measurements, as a German spreadsheet saves them."""
    rng = np.random.default_rng(len(flowers))
    middle = np.array([[0.0, 4.0], [4.0, 0.0], [-4.0, -4.0]])
    names = ["Breite", "Länge", "label"] if turned else ["Länge", "Breite", "label"]
    lines = [";".join(names)]
    for flower in flowers:
        numbers = (middle[flower] + rng.normal(0, 0.3, 2))[:: -1 if turned else 1]
        lines.append(
            ";".join([*(f"{number:.4f}".replace(".", ",") for number in numbers), FLOWERS[flower]])
        )
    path.write_text("\n".join(lines), "utf-8-sig")
    return str(path)


@pytest.mark.more
def test_class_names_are_the_same_on_every_node(shared_swarm: Swarm, tmp_path: Path) -> None:
    spec, answers = tmp_path / "flowers.yaml", tmp_path / "answers.csv"
    spec.write_text(yaml.safe_dump(SPEC))
    one, other = shared_swarm.nodes[:2]
    for command in (
        ("submit", str(spec)),
        ("train", "flowers", "--data", table(tmp_path / "all.csv", [0, 1, 2] * 40),
         "--epochs", "10"),
    ):  # fmt: skip
        done = shared_swarm.cli(*command, node=one)
        assert done.rc == 0, done.err
    unseen = table(tmp_path / "some.csv", [2, 1, 2, 1], turned=True)
    done = shared_swarm.cli(
        "infer", "flowers", "--input", unseen, "--output", str(answers), node=other
    )
    assert done.rc == 0, done.err
    with answers.open(newline="") as file:
        assert [row["label"] for row in csv.DictReader(file)] == ["tulip", "rose"] * 2
    one.client.network("flowers").cancel()
