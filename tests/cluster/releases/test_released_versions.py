"""What a released version stored opens in the working tree.

Each story makes its data with the release, cuts the power, and starts all machines upgraded.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from digits import DIGITS
from scripted_model import published
from seat_checks import OUTSIDER, ROUTER, refuses_calls, wait_for_seat
from swarm import COMMAND, START_S, Swarm, run, until
from versions import (
    RELEASES,
    SLOW_S,
    VERSION_0_6,
    WITH_COMMUNITIES,
    WITH_LANGUAGE_MODELS,
    WORKING_TREE,
    Machine,
    fork_server_of,
    installed,
    wait_for_each_other,
)

from p2pnet.base.clock import wall_ms
from p2pnet.bootstrap.link import parse_any_link
from p2pnet.data.datasets import open_data
from p2pnet.gossip import snapshot

pytestmark = pytest.mark.release

GREEDY = ("--prompt", "Colour 3?", "--tokens", "8", "--temperature", "0")
WEEK_MS = 7 * 86_400_000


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


def upgrade(machines: Sequence[Machine]) -> int:
    """Cuts the power, and starts the working tree. Returns when all machines were off."""
    for machine in machines:
        machine.node.kill()
    cut_ms = wall_ms()
    for machine in machines:
        machine.restart(WORKING_TREE)
    wait_for_each_other(machines)
    return cut_ms


def exported(machine: Machine, name: str, folder: Path) -> bytes:
    file = folder / "exported.safetensors"
    file.unlink(missing_ok=True)  # earlier releases have no --overwrite
    machine.ask_when_back("export", name, "--output", file)
    return file.read_bytes()


@pytest.mark.parametrize("release", RELEASES)
def test_release_runs_its_own_code(release: str, swarm: Swarm) -> None:
    command = COMMAND[0], "-c", "import p2pnet; print(p2pnet.__file__)"
    found = run(command, swarm.env, server=fork_server_of(release))
    assert Path(found.out.strip()).is_relative_to(installed(release))


@pytest.mark.parametrize("release", RELEASES)
def test_network_trains_on_after_an_upgrade(release: str, swarm: Swarm) -> None:
    machines = three_machines(swarm, release)
    owner, folder = machines[0], swarm.directory
    spread = () if release in RELEASES[:2] else ("--hosts-min", "3")  # these have no such flag
    x, y = open_data("digits:train")  # for which the first release needs another library
    np.savez(data := folder / "digits.npz", x=x, y=y)
    for name in ("upgraded", "reference"):
        (folder / "spec.json").write_text(json.dumps({**DIGITS, "name": name}))
        owner.ask("submit", folder / "spec.json", *spread)

    def train(name: str, seed: int) -> bytes:
        owner.ask("train", name, "--data", data.as_uri(), "--seed", str(seed))
        return exported(owner, name, folder)

    expected = [train("reference", seed) for seed in range(2)]
    assert train("upgraded", 0) == expected[0]

    upgrade(machines)
    assert exported(owner, "upgraded", folder) == expected[0]
    assert exported(machines[2], "upgraded", folder) == expected[0]
    assert train("upgraded", 1) == expected[1]


def test_a_node_that_is_not_upgraded_is_told_to_and_loses_nothing(swarm: Swarm) -> None:
    *upgraded, late = machines = three_machines(swarm, VERSION_0_6)
    late.ask("submit", "digits", "--hosts-min", "3")
    late.ask("train", "digits", "--data", "digits:train")
    expected = exported(late, "digits", swarm.directory)

    upgrade(upgraded)
    until(
        lambda: "needs p2pnet 0.7 or newer: update" in late.node.process.err, START_S, "it is told"
    )
    link = upgraded[0].ask("invite")["link"]
    assert "needs p2pnet 0.7 or newer" in late.attempt("members", "--bootstrap", link).err

    late.restart(WORKING_TREE)
    wait_for_each_other(machines)
    assert exported(late, "digits", swarm.directory) == expected
    assert parse_any_link(late.ask("invite")["link"]).secret == parse_any_link(link).secret


def test_a_public_swarm_tells_a_node_of_the_last_release_to_update(swarm: Swarm) -> None:
    public = Machine(swarm, "public", WORKING_TREE, "--public")
    old = Machine(swarm, "old", VERSION_0_6, "--bootstrap", public.node.addr)
    until(lambda: "update p2pnet" in old.node.process.err, START_S, "it is told")
    assert [row["peer_id"] for row in public.ask("members")] == [public.node.peer_id]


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
    upgrade(machines)
    assert seen_by(owner) == seen_by(machines[1]) == expected


def add_model_and_data(folder: Path, ann: Machine, bob: Machine) -> None:
    published(folder / "model", scale=4.0)
    turns = ([("user", f"Colour {n}?"), ("assistant", f"No {n % 3}")] for n in range(240))
    rows = ({"messages": [{"role": r, "content": c} for r, c in turn]} for turn in turns)
    (folder / "colours.jsonl").write_text("\n".join(map(json.dumps, rows)))
    bob.ask_when_back("data", "register", folder / "colours.jsonl", "--name", "colours")
    ann.ask("propose", "--add-data", "colours")


@pytest.mark.parametrize("release", WITH_COMMUNITIES)
def test_community_works_on_after_an_upgrade(release: str, swarm: Swarm) -> None:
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
    cut_ms = upgrade([ann, bob])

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


def last_seen_a_week_ago(folder: Path) -> None:
    """Ages the members that a stopped node remembers, beyond what its member table keeps."""
    known, _ = snapshot.parse((folder / "peers").read_bytes())
    aged = [replace(each, heard_at_ms=each.heard_at_ms - WEEK_MS) for each in known]
    (folder / "peers").write_bytes(snapshot.serialise(aged))


def test_a_stored_public_community_becomes_private(swarm: Swarm) -> None:
    folder, ann = swarm.directory, Machine(swarm, "ann", VERSION_0_6)
    link = ann.ask("community", "create", "club")["link"]
    bob, cleo = (
        Machine(swarm, "bob", VERSION_0_6, link),
        Machine(swarm, "cleo", VERSION_0_6, link, *ROUTER),
    )
    wait_for_each_other([ann, bob, cleo])
    add_model_and_data(folder, ann, bob)

    def updates_of_bob() -> int:
        rows = ann.ask_when_back("credits")
        return sum(row.get("updates", 0) for row in rows if row["peer_id"] == bob.node.peer_id)

    def train_until_bob_has_more_than(updates: int, *what: str | Path) -> None:
        ann.ask_when_back("train", *what, "--epochs", "1000", "--detach")
        until(lambda: updates_of_bob() > updates, SLOW_S, "the volunteer's updates count")
        ann.ask("stop", "tuned")

    adapter = "--adapter", "r=4,lr=0.001,rounds=10", "--name", "tuned"
    train_until_bob_has_more_than(0, folder / "model", *adapter)
    ann.ask("propose", "--release", "latest", "--of", "tuned")
    weights, charter, updates = (
        exported(ann, "club", folder),
        ann.ask("charter", "show"),
        updates_of_bob(),
    )
    for machine in (ann, cleo):
        machine.node.end()
    last_seen_a_week_ago(ann.node.data_dir)

    upgrade([ann, bob])
    assert ann.ask("charter", "show") == charter | {"private": False}
    assert "propose --private" in swarm.cli("community", "show", node=ann.node).out
    assert ann.ask("propose", "--private")["stage"] == "decided"
    for machine in (ann, bob):
        until(partial(refuses_calls, machine.node, OUTSIDER), SLOW_S, "outsiders are refused")
    assert updates_of_bob() >= updates
    train_until_bob_has_more_than(updates_of_bob(), "tuned")

    cleo.restart(WORKING_TREE)
    assert exported(cleo, "club", folder) == weights
    stranger = Machine(swarm, "stranger", WORKING_TREE, link, *ROUTER).node
    until(lambda: "ask a governor for an invitation" in stranger.process.err, SLOW_S, "it is told")
    wait_for_seat(Machine(swarm, "new", WORKING_TREE, ann.ask("invite")["link"], *ROUTER).node)
