"""What a released version stored opens in the working tree, and both versions work together.

Each story makes its data with the release, cuts the power, and upgrades one machine at a time.
"""

from __future__ import annotations

import itertools
import json
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from digits import DIGITS
from scripted_model import published
from swarm import COMMAND, Swarm, run, until
from versions import (
    RELEASES,
    SLOW_S,
    VERSION_0_2,
    WITH_COMMUNITIES,
    WITH_LANGUAGE_MODELS,
    WORKING_TREE,
    Machine,
    fork_server_of,
    git,
    installed,
    wait_for_each_other,
)

from p2pnet.base.clock import wall_ms
from p2pnet.data.datasets import open_data
from p2pnet.dht.routing_table import K
from p2pnet.records.keyspace import by_distance, name_key

pytestmark = pytest.mark.release

GREEDY = ("--prompt", "Colour 3?", "--tokens", "8", "--temperature", "0")


@pytest.fixture
def swarm(tmp_path: Path) -> Iterator[Swarm]:
    with Swarm(tmp_path) as made:
        yield made


def three_machines(swarm: Swarm, release: str) -> list[Machine]:
    first = Machine(swarm, "a", release)
    swarm.bootstrap.write_text(first.node.addr)
    machines = [first, Machine(swarm, "b", release), Machine(swarm, "c", release)]
    wait_for_each_other(machines)
    return machines


def power_cut(machines: Sequence[Machine], versions: Sequence[str]) -> int:
    """Returns the time at which all machines were off."""
    for machine in machines:
        machine.node.kill()
    cut_ms = wall_ms()
    for machine, version in zip(machines, versions, strict=True):
        machine.restart(version)
    wait_for_each_other(machines)
    return cut_ms


def exported(machine: Machine, name: str, folder: Path) -> bytes:
    file = folder / "exported.safetensors"
    machine.ask_when_back("export", name, "--output", file)
    return file.read_bytes()


@pytest.mark.parametrize("release", RELEASES)
def test_release_runs_its_own_code(release: str, swarm: Swarm) -> None:
    command = COMMAND[0], "-c", "import p2pnet; print(p2pnet.__file__)"
    found = run(command, swarm.env, server=fork_server_of(release))
    assert Path(found.out.strip()).is_relative_to(installed(release))


@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.parametrize("file", ["tests/wire/v1.json", "tests/public_api.json"])
def test_recorded_interface_has_only_grown(release: str, file: str) -> None:
    """Other tests compare the code with these files, but a change could rewrite both."""
    if not git("ls-tree", release, file):
        assert release == RELEASES[0], "only the first release lacks a record"
        return
    now = json.loads((installed(WORKING_TREE) / file).read_text())
    for name, was in json.loads(git("show", f"{release}:{file}")).items():
        if isinstance(was, str):
            assert was == now[name], name
        else:  # a required parameter may become optional, which is recorded as "x="
            assert all(word in now[name] or f"{word}=" in now[name] for word in was), name


@pytest.mark.parametrize("release", RELEASES)
def test_network_trains_on_during_and_after_an_upgrade(release: str, swarm: Swarm) -> None:
    machines = three_machines(swarm, release)
    owner, folder = machines[0], swarm.directory
    spread = () if release in RELEASES[:2] else ("--hosts-min", "3")  # these have no such flag
    x, y = open_data("digits:train")  # for which the first release needs another library
    np.savez(data := folder / "digits.npz", x=x, y=y)
    for name in ("upgraded", "reference"):
        (folder / "spec.json").write_text(json.dumps({**DIGITS, "name": name}))
        owner.ask("submit", folder / "spec.json", *spread)

    def train(name: str, seed: int, **how: str) -> bytes:
        owner.ask("train", name, "--data", data.as_uri(), "--seed", str(seed), **how)
        return exported(owner, name, folder)

    expected = [train("reference", seed) for seed in range(4)]
    assert train("upgraded", 0) == expected[0]
    assert train("upgraded", 1, version=WORKING_TREE) == expected[1], "a new client, an old node"

    power_cut(machines, [release, release, WORKING_TREE])
    assert exported(machines[2], "upgraded", folder) == expected[1]
    assert train("upgraded", 2) == expected[2]

    power_cut(machines, [WORKING_TREE] * 3)
    assert exported(owner, "upgraded", folder) == expected[2]
    assert train("upgraded", 3, version=release) == expected[3], "an old client, a new node"


@pytest.mark.parametrize("release", WITH_LANGUAGE_MODELS)
def test_models_and_datasets_are_unchanged_by_an_upgrade(release: str, swarm: Swarm) -> None:
    machines = three_machines(swarm, release)
    owner, folder = machines[0], swarm.directory
    published(folder / "model", scale=4.0)
    (folder / "text").write_text("Goodbye. " * 60)
    owner.ask("data", "register", "mine", "digits:test")
    owner.ask("import", folder / "model", "--name", "lm")
    owner.ask("train", "lm", "--adapter", "r=2,lr=0.1", "--data", f"text:{folder / 'text'}")

    def seen_by(machine: Machine) -> list[Any]:
        texts = [machine.ask_when_back("generate", n, *GREEDY) for n in ("lm", "lm-adapter")]
        dataset = machine.ask_when_back("data", "show", "mine")
        return [dataset["digest"], *(text["text"] for text in texts)]

    expected = seen_by(owner)
    power_cut(machines, [WORKING_TREE, release, release])
    assert seen_by(owner) == seen_by(machines[1]) == expected
    power_cut(machines, [WORKING_TREE] * 3)
    assert seen_by(machines[1]) == expected


def add_model_and_data(folder: Path, ann: Machine, bob: Machine) -> None:
    published(folder / "model", scale=4.0)
    turns = ([("user", f"Colour {n}?"), ("assistant", f"No {n % 3}")] for n in range(240))
    rows = ({"messages": [{"role": r, "content": c} for r, c in turn]} for turn in turns)
    (folder / "colours.jsonl").write_text("\n".join(map(json.dumps, rows)))
    bob.ask_when_back("data", "register", folder / "colours.jsonl", "--name", "colours")
    ann.ask("propose", "--add-data", "colours")


@pytest.mark.parametrize("release", WITH_COMMUNITIES)
@pytest.mark.parametrize("upgraded", ["trusted node", "volunteer"])
def test_community_works_with_both_versions(release: str, upgraded: str, swarm: Swarm) -> None:
    folder, ann = swarm.directory, Machine(swarm, "ann", release)
    bob = Machine(swarm, "bob", release, ann.ask("community", "create", "club")["link"])
    add_model_and_data(folder, ann, bob)
    # With planned rounds, a single volunteer would stay idle.
    adapter = ("train", folder / "model", "--adapter", "r=4,lr=0.001,rounds=10", "--name")
    steps = ann.ask(*adapter, "tuned", "--epochs", "2")["steps"]
    ann.ask("propose", "--release", "latest", "--of", "tuned")
    weights, text = exported(bob, "club", folder), bob.ask("generate", "club", *GREEDY)["text"]

    def job() -> dict[str, Any]:
        return ann.ask_when_back("status", "tuned")

    def updates_of_bob() -> int:
        rows = ann.ask("credits", "tuned")
        return sum(row.get("updates", 0) for row in rows if row["peer_id"] == bob.node.peer_id)

    ann.ask("train", "tuned", "--epochs", "4", "--detach")
    until(lambda: job()["committed_step"] > steps, SLOW_S, "the second job commits")
    versions = [WORKING_TREE, release] if upgraded == "trusted node" else [release, WORKING_TREE]
    cut_ms = power_cut([ann, bob], versions)

    assert exported(ann, "club", folder) == exported(bob, "club", folder) == weights
    assert bob.ask("generate", "club", *GREEDY)["text"] == text
    until(lambda: job()["job"]["state"] == "done", SLOW_S, "the interrupted job ends")
    assert job()["committed_step"] == 3 * steps
    events = ann.attempt("events", "--network", "tuned").lines
    later = [each["event"] for each in events if each["wall_ms"] > cut_ms]
    assert "round_begun" in later, "the power cut came before the job's end"
    ann.ask(*adapter, "later", "--epochs", "2")
    updates = updates_of_bob()
    ann.ask("train", "tuned", "--epochs", "1000", "--detach")
    until(lambda: updates_of_bob() > updates, SLOW_S, "the volunteer's updates count")
    for name in ("tuned", "later"):
        assert not ann.ask("quarantine", "list", name), "no honest node is penalized"


@pytest.mark.parametrize("release", WITH_COMMUNITIES)
def test_outdated_volunteer_is_told_to_update_and_still_uses_releases(
    release: str, swarm: Swarm
) -> None:
    folder, ann = swarm.directory, Machine(swarm, "ann", WORKING_TREE)
    bob = Machine(swarm, "bob", release, ann.ask("community", "create", "club")["link"])
    add_model_and_data(folder, ann, bob)
    trained = ann.attempt("train", folder / "model", "--adapter", "r=4", "--name", "tuned")
    assert trained.rc == 0, trained
    assert "1 of 2 machines run a version before 0.6.0, and cannot train tuned" in trained.err
    assert "update this one" in bob.attempt("status", "tuned").err
    assert not ann.ask("quarantine", "list", "tuned")
    ann.ask("propose", "--release", "latest", "--of", "tuned")
    assert exported(bob, "club", folder) == exported(ann, "club", folder)
    old, new = (machine.ask("generate", "club", *GREEDY)["text"] for machine in (bob, ann))
    assert old == new


def add_digits(governor: Machine) -> None:
    governor.ask("data", "register", "mine", "digits:test")
    governor.ask("propose", "--add-data", "mine")


def submit_digits(machine: Machine, name: str, folder: Path, **settings: object) -> None:
    (folder / "spec.json").write_text(json.dumps({**DIGITS, "name": name, **settings}))
    machine.ask("submit", folder / "spec.json")


@pytest.mark.parametrize("release", WITH_COMMUNITIES)
def test_old_trusted_node_works_beside_new_ones(release: str, swarm: Swarm) -> None:
    folder, ann = swarm.directory, Machine(swarm, "ann", WORKING_TREE)
    link = ann.ask("community", "create", "club")["link"]
    bob, old = Machine(swarm, "bob", WORKING_TREE, link), Machine(swarm, "old", release, link)
    wait_for_each_other([ann, bob, old])
    ann.ask("propose", "--add-trusted", bob.node.peer_id, "--add-trusted", old.node.peer_id)
    add_digits(ann)
    submit_digits(ann, "tuned", folder, rounds={"steps": 5})
    steps = ann.ask("train", "tuned", "--epochs", "10")["steps"]

    bob.node.kill()  # from now on, every log entry needs the old node's vote
    ann.ask_when_back("train", "tuned", "--epochs", "10", "--seed", "1")
    status = ann.ask("status", "tuned")
    assert status["committed_step"] == old.ask("status", "tuned")["committed_step"] == 2 * steps
    assert "computes wrongly" not in json.dumps(status)
    assert not ann.ask("quarantine", "list", "tuned")
    updates = {row["peer_id"]: row["updates"] for row in ann.ask("credits", "tuned")}
    assert updates[old.node.peer_id] > 0
    ann.ask("propose", "--release", "latest", "--of", "tuned")
    weights = exported(ann, "club", folder)

    ann.node.kill()  # only the old node has what Bob's has missed
    bob.restart(WORKING_TREE)
    assert exported(bob, "club", folder) == weights


def test_version_0_2_reads_the_log_of_a_stored_network(swarm: Swarm) -> None:
    ann = Machine(swarm, "ann", WORKING_TREE)
    link = ann.ask("community", "create", "club")["link"]
    add_digits(ann)
    for name in ("first", "second"):
        submit_digits(ann, name, swarm.directory, training_version=1)
        ann.ask("train", name)
        ann.ask("propose", "--release", "latest", "--of", name)
    until(lambda: ann.ask("status", "first")["state"] == "stored", SLOW_S, "it is unloaded")
    ann.node.kill()
    (ann.node.data_dir / "records").unlink(missing_ok=True)  # as if its records had expired
    ann.restart(WORKING_TREE)

    bob = Machine(swarm, "bob", VERSION_0_2, link)
    assert ann.node.peer_id in json.dumps(bob.ask_when_back("credits", "first"))
    assert ann.node.peer_id in json.dumps(bob.ask("explain", "first"))
    assert ann.ask("status", "first")["state"] == "stored"


def test_version_0_2_visits_a_large_community_by_a_plain_address(tmp_path: Path) -> None:
    with Swarm(tmp_path) as swarm:
        ann = Machine(swarm, "ann", WORKING_TREE)
        link = ann.ask("community", "create", "club")["link"]
        for _ in range(K + 2):
            swarm.join(link)
        swarm.wait_until_all_see_all()
        peers = [node.peer_id for node in swarm.nodes]
        names = (f"digits-{number}" for number in itertools.count())
        # No lookup of this name reaches the only node that has its record.
        name = next(n for n in names if by_distance(name_key(n), peers)[-1] == ann.node.peer_id)
        submit_digits(ann, name, tmp_path, training_version=1)
        assert ann.visited_by(VERSION_0_2, "status", name)["orchestrator"] == ann.node.peer_id
        evaluate = "evaluate", name, "--data", "digits:test"
        loss = ann.visited_by(VERSION_0_2, *evaluate)["loss"]
        assert loss == pytest.approx(ann.ask(*evaluate)["loss"])
