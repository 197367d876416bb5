"""Every pair of training mode, kind of data and option works, or is refused at once.

A pairwise test through the command line, with tiny networks. Packed language models have a table of
their own, in `test_packed_combinations`.
"""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from combinations import (
    CLASSES,
    COMMUNITY,
    EPOCHS,
    IN_EPOCH,
    SAMPLES,
    Case,
    Data,
    assert_every_pair,
    in_swarm,
    resumes,
    swarm,
    trains,
)
from PIL import Image
from swarm import Result, Swarm

__all__ = ["swarm"]

MODES: dict[str, dict[str, Any]] = {
    "attached": {},
    "detached": {},
    "rounds": {"rounds": {"steps": 4}},
    "replicas": {"replicas": 2, "lanes": 2, "micro_batches": 2},
    "local": {"learning": "local"},
    COMMUNITY: {"rounds": {"steps": 4}},
}
KINDS = ("arrays", "table", "text", "images", "conversations", "registered", "url", "slice")
OPTIONS = ("validate", "check", "resume", "adapter")

CASES = [
    (mode, kind, OPTIONS[(row + column) % len(OPTIONS)])
    for row, mode in enumerate(MODES)
    for column, kind in enumerate(KINDS)
]
REFUSED = {
    ("local", "check"): "check needs learning: chain",
    ("local", "adapter"): "needs learning: chain",
}

LENGTH = 8


def test_cases_cover_every_pair() -> None:
    assert_every_pair(CASES, tuple(MODES), KINDS, OPTIONS)


def linear(name: str, inputs: int, outputs: int) -> dict[str, Any]:
    config = {"in_features": inputs, "out_features": outputs}
    return {"id": name, "type": "Linear", "config": config}


CLASSIFIER: dict[str, Any] = {
    "inputs": {"x": {"shape": [12]}},
    "nodes": [linear("hidden", 12, 8), linear("out", 8, 3)],
    "loss": {"id": "loss", "type": "CrossEntropyLoss"},
}
VISION = CLASSIFIER | {
    "inputs": {"x": {"shape": [3, 2, 2]}},
    "nodes": [{"id": "flat", "type": "Flatten"}, *CLASSIFIER["nodes"]],
}
LANGUAGE: dict[str, Any] = {
    "inputs": {"x": {"shape": [LENGTH], "dtype": "int64"}},
    "nodes": [
        {"id": "embed", "type": "Embedding", "config": {"num_embeddings": 256, "embedding_dim": 8}},
        linear("hidden", 8, 8),
        linear("out", 8, 256),
    ],
    "loss": {"id": "loss", "type": "CrossEntropyLoss", "config": {"class_dim": -1}},
}


def write_files(folder: Path) -> None:
    y = np.arange(SAMPLES) % 3
    x = np.random.default_rng(0).random((SAMPLES, 12)) / 4 + np.repeat(np.eye(3), 4, 1)[y] * 0.7
    for name, rows in (("train", np.arange(SAMPLES)), ("valid", np.flatnonzero(y == 2))):
        np.savez(folder / f"{name}.npz", x=x[rows], y=y[rows].astype(np.int32))
        lines = [",".join([*map(str, x[row]), CLASSES[y[row]]]) for row in rows]
        (folder / f"{name}.csv").write_text(
            "\n".join([",".join("abcdefghijkl") + ",label", *lines])
        )
        for row in rows:
            (folder / name / CLASSES[y[row]]).mkdir(parents=True, exist_ok=True)
            pixels = (255 * x[row]).astype(np.uint8).reshape(3, 2, 2).transpose(1, 2, 0)
            Image.fromarray(pixels).save(folder / name / CLASSES[y[row]] / f"{row}.png")
        turns = [{"prompt": f"{y[row]}=", "completion": CLASSES[y[row]]} for row in rows]
        (folder / f"{name}.jsonl").write_text("\n".join(map(json.dumps, turns)))
        (folder / f"{name}.txt").write_text(("the fox " * len(rows)) + "t")
    (folder / "long.txt").write_text("the fox " * 3 * SAMPLES)


class Files(SimpleHTTPRequestHandler):
    def log_message(self, *arguments: Any) -> None:
        pass


@pytest.fixture(scope="module")
def kinds(swarm: Swarm, tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Data]]:
    folder = tmp_path_factory.mktemp("data")
    write_files(folder)
    for name in ("train", "valid"):
        swarm.nodes[0].client.register_data(name, f"text:{folder}/{name}.txt")
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(Files, directory=str(folder))) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        url, long = f"http://127.0.0.1:{server.server_port}", f"text:{folder}/long.txt"
        yield {
            "arrays": Data(CLASSIFIER, f"{folder}/train.npz", f"{folder}/valid.npz"),
            "table": Data(CLASSIFIER, f"{folder}/train.csv", f"{folder}/valid.csv"),
            "text": Data(LANGUAGE, f"text:{folder}/train.txt", f"text:{folder}/valid.txt"),
            "images": Data(VISION, f"{folder}/train", f"{folder}/valid"),
            "conversations": Data(LANGUAGE, f"{folder}/train.jsonl", f"{folder}/valid.jsonl"),
            "registered": Data(LANGUAGE, "train", "valid"),
            "url": Data(CLASSIFIER, f"{url}/train.csv", f"{url}/valid.csv"),
            "slice": Data(LANGUAGE, f"{long}[5:{5 + SAMPLES}]", f"{long}[50:60]"),
        }
        server.shutdown()


def submit(case: Case, option: str) -> Result:
    spec = case.data.spec | {"name": case.name, "optimizer": {"type": "Adam", "lr": 0.02}}
    spec |= MODES[case.mode] | ({} if case.has_rounds else {"cut_every": IN_EPOCH})
    if option == "check":
        spec |= {"check": "all"} | (
            {} if case.has_rounds or case.mode == "local" else {"replicas": 2}
        )
    path = case.swarm.directory / f"{case.name}.json"
    path.write_text(json.dumps(spec))
    return case.cli("submit", str(path))


@pytest.mark.more
@pytest.mark.parametrize(
    ("swarm", "mode", "kind", "option"),
    [in_swarm(case) for case in CASES],
    indirect=["swarm"],
    scope="module",
)
def test_combination(
    swarm: Swarm, kinds: dict[str, Data], mode: str, kind: str, option: str
) -> None:
    case = Case(swarm, f"{mode}-{kind}", mode, kinds[kind])
    result = submit(case, option)
    if (mode, option) in REFUSED:
        if result.rc == 0:
            result = case.cli(*case.train(EPOCHS), *case.flags(option))
        assert REFUSED[mode, option] in result.sentence()
        return
    assert result.rc == 0, result
    before = case.loss(case.name)
    trained = resumes(case) if option == "resume" else trains(case, option)
    assert case.loss(trained) < 0.95 * before
    for name in {trained, case.name}:
        swarm.nodes[0].client.network(name).cancel()
