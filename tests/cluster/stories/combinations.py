"""The swarms and commands of the pairwise tests of training modes, data and options."""

from __future__ import annotations

import itertools
import json
import signal
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest
from swarm import START_S, Process, Result, Swarm, until

COMMUNITY = "community"  # the mode in which a trusted node and a volunteer train in rounds
SAMPLES, BATCH, EPOCHS = 32, 8, 3
IN_EPOCH = SAMPLES // BATCH
CLASSES = np.array(["bee", "cat", "dog"])


def assert_every_pair(cases: list[Any], *axes: tuple[str, ...]) -> None:
    for one, other in itertools.combinations(range(len(axes)), 2):
        covered = {(case[one], case[other]) for case in cases}
        assert covered == set(itertools.product(axes[one], axes[other]))


@pytest.fixture(scope="module")
def swarm(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Swarm]:
    """Two nodes, which form a community if the parameter is true; see `in_swarm`."""
    with Swarm(tmp_path_factory.mktemp("pairs")) as swarm:
        if request.param:
            swarm.join(swarm.join().client.create_community("club")["link"])
            swarm.wait_until_all_see_all()
        else:
            swarm.grow(2)
        yield swarm


def in_swarm(case: tuple[str, ...]) -> Any:
    """A test's parameters: that of `swarm`, and then a case that begins with its mode."""
    return pytest.param(case[0] == COMMUNITY, *case, id="-".join(case))


@dataclass(frozen=True)
class Data:
    """A network for one kind of data, SAMPLES samples, and single-class validation data."""

    spec: dict[str, Any]
    train: str
    validation: str
    more: tuple[str, ...] = ()  # further options that name training data


@dataclass
class Case:
    """The commands of one combination."""

    swarm: Swarm
    name: str
    mode: str
    data: Data

    @property
    def has_rounds(self) -> bool:
        return self.mode in ("rounds", COMMUNITY)

    def cli(self, *args: str) -> Result:
        return self.swarm.cli(*args, "--json", node=self.swarm.nodes[0])

    def start(self, *args: str) -> Process:
        return self.swarm.process(*args, "--json", "--data-dir", str(self.swarm.nodes[0].data_dir))

    def lines(self, *args: str) -> list[Any]:
        done = self.cli(*args)
        assert done.rc == 0, done
        return done.lines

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
        if case.has_rounds and not case.data.spec:  # packed rounds may overshoot an epoch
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
