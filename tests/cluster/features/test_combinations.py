"""Every pair of training mode, kind of data and option works, or is refused at once.

A pairwise test through the command line, with tiny networks in one swarm. Packed language models
have a table of their own.
"""

from __future__ import annotations

import itertools
import json
import signal
import threading
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from PIL import Image
from scripted_model import published
from swarm import START_S, Process, Result, Swarm, until

MODES: dict[str, dict[str, Any]] = {
    "attached": {},
    "detached": {},
    "rounds": {"rounds": {"steps": 4}},
    "replicas": {"replicas": 2, "lanes": 2, "micro_batches": 2},
    "local": {"learning": "local"},
}
KINDS = ("arrays", "table", "text", "images", "conversations", "registered", "url", "slice")
OPTIONS = ("validate", "check", "resume", "adapter")

CASES = [
    (mode, kind, OPTIONS[(row + column) % len(OPTIONS)])
    for row, mode in enumerate(MODES)
    for column, kind in enumerate(KINDS)
]
QUICK = [("rounds", "text", "validate")]
REFUSED = {
    ("local", "check"): "check needs learning: chain",
    ("local", "adapter"): "needs learning: chain",
}

PACKED_MODES = ("attached", "detached", "rounds")
PACKED_OPTIONS = ("validate", "check", "resume", "kill")
MODELS = ("adapter", "quantized", "from-scratch")
TEXTS = ("long", "mixed", "corpus")
PACKED_CASES = [
    (mode, option, MODELS[(row + column) % 3], TEXTS[(row + 2 * column) % 3])
    for row, mode in enumerate(PACKED_MODES)
    for column, option in enumerate(PACKED_OPTIONS)
]

SAMPLES, BATCH, EPOCHS = 32, 8, 3
IN_EPOCH = SAMPLES // BATCH
LENGTH = 8
CLASSES = np.array(["bee", "cat", "dog"])


@pytest.mark.parametrize(
    ("cases", "axes"),
    [
        (CASES, (tuple(MODES), KINDS, OPTIONS)),
        (PACKED_CASES, (PACKED_MODES, PACKED_OPTIONS, MODELS, TEXTS)),
    ],
    ids=["specs", "packed"],
)
def test_cases_cover_every_pair(cases: list[Any], axes: tuple[tuple[str, ...], ...]) -> None:
    for one, other in itertools.combinations(range(len(axes)), 2):
        covered = {(case[one], case[other]) for case in cases}
        assert covered == set(itertools.product(axes[one], axes[other]))
    assert set(QUICK) <= set(CASES)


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


@dataclass(frozen=True)
class Data:
    """A network for one kind of data, SAMPLES samples, and single-class validation data."""

    spec: dict[str, Any]
    train: str
    validation: str
    more: tuple[str, ...] = ()  # further options that name training data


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
def swarm(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Swarm]:
    with Swarm(tmp_path_factory.mktemp("pairs")) as swarm:
        swarm.grow(2)
        yield swarm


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


@dataclass
class Case:
    """The commands of one combination."""

    swarm: Swarm
    name: str
    mode: str
    data: Data

    def cli(self, *args: str) -> Result:
        return self.swarm.cli(*args, "--json", node=self.swarm.nodes[0])

    def start(self, *args: str) -> Process:
        return self.swarm.process(*args, "--json", "--data-dir", str(self.swarm.nodes[0].data_dir))

    def lines(self, *args: str) -> list[Any]:
        done = self.cli(*args)
        assert done.rc == 0, done
        return done.lines

    def submit(self, option: str) -> Result:
        spec = self.data.spec | {"name": self.name, "optimizer": {"type": "Adam", "lr": 0.02}}
        spec |= MODES[self.mode] | ({} if self.mode == "rounds" else {"cut_every": IN_EPOCH})
        if option == "check":
            spec |= {"check": "all"} | ({} if self.mode in ("rounds", "local") else {"replicas": 2})
        path = self.swarm.directory / f"{self.name}.json"
        path.write_text(json.dumps(spec))
        return self.cli("submit", str(path))

    def train(self, epochs: int) -> list[str]:
        detach = ["--detach"] * (self.mode == "detached")
        sizes = ["--batch-size", str(BATCH), "--epochs", str(epochs)]
        return ["train", self.name, "--data", self.data.train, *self.data.more, *sizes, *detach]

    def flags(self, option: str) -> list[str]:
        if option == "validate":
            return ["--validate", self.data.validation]
        return ["--adapter", "r=2,lr=0.02"] if option == "adapter" else []

    def loss(self, name: str) -> float:
        return float(self.swarm.nodes[0].client.network(name).evaluate(self.data.train)["loss"])

    def committed_step(self) -> int:
        return int(self.swarm.nodes[0].client.network(self.name).status().committed_step)


def trains(case: Case, option: str) -> str:
    """Trains to completion; returns the trained network's name."""
    trained = f"{case.name}-adapter" if option == "adapter" else case.name
    lines = case.lines(*case.train(EPOCHS), *case.flags(option))
    if case.mode == "detached":
        lines = case.lines("attach", trained)
    assert (lines[-1]["event"], lines[-1]["steps"]) == ("done", EPOCHS * IN_EPOCH)
    assert [line["epoch"] for line in lines if "epoch" in line] == [1, 2, 3]
    if option == "validate":
        scores = [line for line in lines if line.get("event") == "validated"]
        steps = [score["step"] for score in scores]
        if case.mode == "rounds" and not case.data.spec:  # packed rounds may overshoot an epoch
            assert IN_EPOCH <= steps[0] < steps[-1] == 3 * IN_EPOCH
        else:
            assert steps == [IN_EPOCH, 2 * IN_EPOCH, 3 * IN_EPOCH]
        [evaluated] = case.lines("evaluate", trained, "--data", case.data.validation)
        assert evaluated["loss"] == pytest.approx(scores[-1]["loss"], rel=1e-4)
    if option == "check":
        sizes = ["--batch-size", str(BATCH), "--epochs", str(EPOCHS)]
        [audit] = case.lines("audit", trained, "--data", case.data.train, *case.data.more, *sizes)
        assert audit["verdict"] == "same"
    if option == "adapter":
        assert case.committed_step() == 0
    return trained


def resumes(case: Case) -> str:
    """Interrupts a long run twice; the second run must resume the first."""
    command, steps = case.train(10_000), 0
    if case.mode == "detached":
        case.lines(*command)
        refused = case.cli(*command)
        is_corpus = "*" in case.data.train  # which is summarized first
        assert (refused.rc, len(refused.err.splitlines())) == (1, 1 + is_corpus), refused
        assert "another job trains the network" in refused.err
        command = ["attach", case.name]
    for is_resumed in (False, True):
        process = case.start(*command)
        first = json.loads(process.next_line() or process.describe())
        until(lambda at=steps: case.committed_step() >= at + 2 * IN_EPOCH, START_S, "it trains")
        process.signal(signal.SIGINT)
        assert process.wait() == 130, process.describe()
        steps = case.committed_step()
        if case.mode != "detached":
            assert (first["epoch"] > 2) == is_resumed
            assert ("resumes an interrupted run" in process.err) == is_resumed
    if case.mode == "detached":
        case.lines("stop", case.name)
    return case.name


@pytest.mark.parametrize(
    ("mode", "kind", "option"),
    [pytest.param(*case, marks=() if case in QUICK else pytest.mark.more) for case in CASES],
)
@pytest.mark.more
def test_combination(
    swarm: Swarm, kinds: dict[str, Data], mode: str, kind: str, option: str
) -> None:
    case = Case(swarm, f"{mode}-{kind}", mode, kinds[kind])
    result = case.submit(option)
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


# Packed language models

MAX_LENGTH = 160  # longer than a window; a batch has several packs
KILLED_EPOCHS = 4


@pytest.fixture(scope="module")
def language(swarm: Swarm, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A checkpoint, imported as it is and quantized, and its data."""
    folder = tmp_path_factory.mktemp("language")
    published(folder / "model")
    for name, weights in (("adapter", ""), ("quantized", "int4")):
        swarm.nodes[0].client.import_model(
            folder / "model", name=name, weights=weights, context=MAX_LENGTH
        )

    def write(name: str, records: Iterable[Any]) -> None:
        (folder / name).write_text("\n".join(map(json.dumps, records)))

    turns = [(f"{n % 3}" + " fox" * n, str(CLASSES[n % 3])) for n in range(SAMPLES)]
    roles = "user", "assistant"
    messages = [[{"role": r, "content": c} for r, c in zip(roles, t, strict=True)] for t in turns]
    write("long.jsonl", ({"messages": each} for each in messages))
    write("half.jsonl", ({"messages": each} for each in messages[: SAMPLES // 2]))
    alpaca = (
        {"instruction": asked, "input": "", "output": said} for asked, said in turns[: SAMPLES // 4]
    )
    write("quarter.jsonl", alpaca)
    for part in range(2):
        (folder / f"part{part}.txt").write_text(("the fox " * 2 * MAX_LENGTH)[:-1])
    return folder


def packed_data(folder: Path, text: str) -> Data:
    """SAMPLES samples."""
    if text == "corpus":
        return Data({}, f"text:{folder}/part*.txt", f"text:{folder}/part0.txt")
    if text == "mixed":
        more = "--data", f"{folder}/quarter.jsonl#weight=2"
        return Data({}, f"{folder}/half.jsonl", f"{folder}/half.jsonl", more)
    return Data({}, f"{folder}/long.jsonl", f"{folder}/half.jsonl")


def create(case: Case, folder: Path, model: str, check: str) -> None:
    """Creates the packed network, untrained."""
    rounds = 2 * (case.mode == "rounds")
    if model != "from-scratch":
        base = case.swarm.nodes[0].client.network(model)
        # In rounds and on the corpus, the higher rate now and then ends above the first loss.
        lr = 0.01 if rounds or case.data.train.startswith("text:") else 0.03
        base.adapter(4, lr=lr, name=case.name, rounds=rounds, check=check)
        return
    flags = ["--rounds", str(rounds)] * bool(rounds) + ["--check", check] * bool(check)
    sizes = ["--max-length", str(MAX_LENGTH), "--lr", "0.01"]
    case.lines("import", f"{folder}/model", "--name", case.name, "--from-scratch", *sizes, *flags)


def survives_a_kill(case: Case) -> None:
    """Kills a host in the middle of a run, and starts it again."""
    swarm, network = case.swarm, case.swarm.nodes[0].client.network(case.name)
    process = case.start(*case.train(KILLED_EPOCHS))
    until(lambda: network.status().step >= 1, START_S, "it trains")
    victim = swarm.up_nodes[-1]
    victim.kill()
    assert process.wait(START_S) == 0, process.describe()
    if case.mode == "detached":
        case.lines("attach", case.name)
    assert case.committed_step() == KILLED_EPOCHS * IN_EPOCH
    swarm.join(data_dir=victim.data_dir)
    swarm.wait_until_all_see_all()


@pytest.mark.more
@pytest.mark.parametrize(("mode", "option", "model", "text"), PACKED_CASES)
def test_packed_combination(
    swarm: Swarm, language: Path, mode: str, option: str, model: str, text: str
) -> None:
    case = Case(swarm, f"packed-{mode}-{option}", mode, packed_data(language, text))
    # A verified network has a replica on each node, so that the killed one is a host.
    is_replicated = option == "kill" and mode != "rounds"
    create(case, language, model, "all" if option == "check" else "auto" * is_replicated)
    before = case.loss(case.name)
    if option == "kill":
        survives_a_kill(case)
    elif option == "resume":
        resumes(case)
    else:
        trains(case, option)
    assert case.loss(case.name) < 0.98 * before
    swarm.nodes[0].client.network(case.name).cancel()
