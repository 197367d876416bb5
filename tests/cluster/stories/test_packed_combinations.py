"""Every pair of training mode, option, packed language model and kind of text works."""

from __future__ import annotations

import json
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest
from combinations import (
    CLASSES,
    COMMUNITY,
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
from scripted_model import published
from swarm import START_S, Swarm, until

__all__ = ["swarm"]

MODES = ("attached", "detached", "rounds", COMMUNITY)
OPTIONS = ("validate", "check", "resume", "kill")
MODELS = ("adapter", "quantized", "from-scratch")
TEXTS = ("long", "mixed", "corpus")
CASES = [
    (mode, option, MODELS[(row + column) % 3], TEXTS[(row + 2 * column) % 3])
    for row, mode in enumerate(MODES)
    for column, option in enumerate(OPTIONS)
]

MAX_LENGTH = 160  # longer than a window; a batch has several packs
KILLED_EPOCHS = 4


def test_cases_cover_every_pair() -> None:
    assert_every_pair(CASES, MODES, OPTIONS, MODELS, TEXTS)


@pytest.fixture(scope="module")
def language(swarm: Swarm, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A checkpoint, imported as it is and quantized, and its data."""
    folder = tmp_path_factory.mktemp("language")
    published(folder / "model", layers=1)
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


def create(case: Case, folder: Path, model: str, option: str) -> None:
    """Creates the packed network, untrained."""
    # A verified network has a replica on each node, so that the killed one is a host.
    is_replicated = option == "kill" and not case.has_rounds
    check = "all" if option == "check" else "auto" * is_replicated
    rounds = 2 * case.has_rounds
    if model != "from-scratch":
        base = case.swarm.nodes[0].client.network(model)
        lr = 0.01 if case.data.train.startswith("text:") else 0.03
        # Peer ids seed the rounding in rounds, and a higher rate amplifies that noise. A run that
        # is resumed is so long that it ends early in its warm-up, at a fraction of the rate.
        if rounds and option != "resume":
            lr = 0.004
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
@pytest.mark.parametrize(
    ("swarm", "mode", "option", "model", "text"),
    [in_swarm(case) for case in CASES],
    indirect=["swarm"],
    scope="module",
)
@pytest.mark.ci_cases(
    "attached-check-quantized-corpus",
    "attached-kill-adapter-long",
    "detached-validate-quantized-mixed",
    "detached-resume-adapter-corpus",
    "rounds-check-adapter-mixed",
    "rounds-kill-from-scratch-corpus",
    "community-validate-adapter-long",
    "community-resume-from-scratch-mixed",
    "community-kill-adapter-long",
)
def test_packed_combination(
    swarm: Swarm, language: Path, mode: str, option: str, model: str, text: str
) -> None:
    case = Case(swarm, f"packed-{mode}-{option}", mode, packed_data(language, text))
    create(case, language, model, option)
    before = case.loss(case.name)
    if option == "kill":
        survives_a_kill(case)
    elif option == "resume":
        resumes(case)
    else:
        trains(case, option)
    assert case.loss(case.name) < 0.98 * before
    swarm.nodes[0].client.network(case.name).cancel()
