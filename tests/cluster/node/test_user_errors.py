"""User errors produce one clear sentence and exit code 1 or 2, and harm nothing else."""

from __future__ import annotations

import os
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import yaml
from digits import DIGITS, tiny_dataset
from scale import first
from swarm import CLI_S, COMMAND, LOOPBACK, Swarm, environment, until

import p2pnet
from p2pnet.base.keys import KeyPair

NOBODY = KeyPair.from_seed(b"n" * 32).peer_id


@pytest.fixture
def alone(tmp_path: Path) -> Iterator[Swarm]:
    """An empty swarm."""
    with Swarm(tmp_path) as swarm:
        yield swarm


@contextmanager
def taken_port() -> Iterator[int]:
    """A loopback port that is in use."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield server.getsockname()[1]


def closed_port() -> int:
    with taken_port() as port:
        return port


def test_broken_bootstrap_line_is_reported_and_skipped(shared_swarm: Swarm) -> None:
    file = shared_swarm.directory / "broken.txt"
    file.write_text(f"# peers\n/ip4/nonsense\n{shared_swarm.nodes[0].link}\n")
    asked = shared_swarm.cli("members", "--bootstrap", str(file), "--json")
    assert asked.rc == 0
    alive = [row["peer_id"] for row in asked.json if row["state"] == "alive"]
    assert sorted(alive) == sorted(shared_swarm.nodes[0].alive())
    node = shared_swarm.join("--bootstrap", str(file))
    shared_swarm.wait_until_all_see_all()
    node.leave()
    for output in (asked.err, node.process.err):
        assert output.startswith(f"p2pnet: {file}, line 2: "), output
        assert len(output.splitlines()) == 1, output


def test_node_keeps_retrying_dead_bootstrap_peers(alone: Swarm) -> None:
    node = alone.join("--bootstrap", f"/ip4/127.0.0.1/tcp/{closed_port()}/p2p/{NOBODY}")
    assert not node.ready["new_network"]
    members = alone.cli("members", "--json", node=node)
    assert members.rc == 0
    assert [row["peer_id"] for row in members.json] == [node.peer_id]
    output = until(lambda: node.process.err, 30, "it says that nobody is there")
    assert "keeps trying" in output
    assert len(output.splitlines()) == 1


def test_client_reports_unreachable_swarm(alone: Swarm) -> None:
    nobody = f"/ip4/127.0.0.1/tcp/{closed_port()}/p2p/{NOBODY}"
    asked = alone.cli("whereis", "digits", "--bootstrap", nobody)
    assert "cannot reach the swarm" in asked.sentence()
    assert "Connection refused" in asked.sentence()


@pytest.mark.parametrize("what", ["libp2p", "grpc"])
def test_a_port_in_use(alone: Swarm, what: str) -> None:
    with taken_port() as port:
        options = (
            ["--listen", f"/ip4/127.0.0.1/tcp/{port}"]
            if what == "libp2p"
            else ["--listen", LOOPBACK, "--grpc-port", str(port)]
        )
        sentence = alone.cli(
            "join", *options, "--data-dir", str(alone.directory / "node"), "--json"
        ).sentence()
    assert str(port) in sentence
    assert "in use" in sentence or "taken" in sentence


@pytest.mark.more
def test_missing_gpu(alone: Swarm) -> None:
    data_dir = str(alone.directory / "node")
    sentence = alone.cli("join", "--device", "cuda:99", "--data-dir", data_dir).sentence()
    assert sentence.startswith("p2pnet: --device cuda:99: ")


def test_more_threads_than_cpus(alone: Swarm) -> None:
    data_dir = str(alone.directory / "node")
    options = ("--cpus", "1.5", "--threads", "2", "--data-dir", data_dir)
    assert "2 threads are more than the 1.5 contributed" in alone.cli("join", *options).sentence()


def test_node_reports_its_device(tmp_path: Path) -> None:
    with Swarm(tmp_path, cold=True) as swarm:
        node = swarm.join("--device", "cpu", "--cpus", "0.5")
        assert node.ready["device"] == "cpu"
        (row,) = node.client.members()
        capabilities = row["capabilities"]
        assert (capabilities["device"], capabilities["threads"], capabilities["cpus"]) == (
            "cpu",
            1,
            0.5,
        )
        assert "cpu" in capabilities["devices"]
        assert "libtorch" not in node.libraries()


def test_a_data_dir_in_use(shared_swarm: Swarm) -> None:
    node = shared_swarm.nodes[0]
    sentence = shared_swarm.cli("join", "--listen", LOOPBACK, node=node).sentence()
    assert f"another node is running in {node.data_dir}" in sentence
    assert node.peer_id in node.alive()


def test_a_data_dir_that_cannot_be_made(alone: Swarm) -> None:
    file = alone.directory / "file"
    file.write_text("")
    sentence = alone.cli("join", "--data-dir", str(file / "node")).sentence()
    assert "--data-dir" in sentence


def test_data_dir_path_too_long_for_a_socket(alone: Swarm) -> None:
    node = alone.join(data_dir=alone.directory / ("long" * 40) / "node")
    members = alone.cli("members", "--json", node=node)
    assert [row["peer_id"] for row in members.json] == [node.peer_id]
    socket_path = Path((node.data_dir / "control.path").read_text())
    assert socket_path.exists()
    node.leave()
    assert not socket_path.parent.exists()  # no temporary file is left


def test_closed_stdout_ends_events_quietly(shared_swarm: Swarm) -> None:
    reads, writes = os.pipe()
    os.close(reads)  # like `| head`
    node = shared_swarm.nodes[0]
    with os.fdopen(writes) as pipe:
        done = subprocess.run(
            [*COMMAND, "events", "--data-dir", str(node.data_dir)],
            env=environment(shared_swarm.directory), stdout=pipe, stderr=subprocess.PIPE,
            timeout=CLI_S,
        )  # fmt: skip
    assert (done.returncode, done.stderr) == (1, b"")


def test_no_local_node(alone: Swarm) -> None:
    empty = str(alone.directory / "empty")
    assert "start one with `p2pnet join`" in alone.cli("members", "--data-dir", empty).sentence()


def linear(n: int, m: int) -> dict[str, Any]:
    return {"type": "Linear", "config": {"in_features": n, "out_features": m}}


def spec(*nodes: dict[str, Any]) -> str:
    return yaml.safe_dump({**DIGITS, "name": "bad", "nodes": list(nodes)})


SPECS = {
    "an unknown type": (
        spec({"id": "fc1", "type": "Linnear", "config": {}}),
        ("fc1", "Linnear"),
    ),
    "a cycle": (
        spec(
            {"id": "a", "type": "Add", "inputs": ["x", "b"]},
            {"id": "b", "type": "ReLU", "inputs": ["a"]},
        ),
        ("a", "b"),
    ),
    "a shape that does not fit": (
        spec({"id": "fc1", **linear(64, 128)}, {"id": "fc2", **linear(100, 10)}),
        ("fc2", "100", "128"),
    ),
    "no spec": ("just: a mapping\n", ("has no name",)),
    "no YAML": ("a: [1, 2\n", ("YAML",)),
    "more memory than there is": (
        spec({"id": "huge", **linear(64, 10**9)}, {"id": "out", **linear(10**9, 10)}),
        ("huge", "memory"),
    ),
}


@pytest.mark.parametrize("name", first(SPECS))
def test_invalid_spec(shared_swarm: Swarm, name: str) -> None:
    text, expected = SPECS[name]
    file = shared_swarm.directory / "bad.yaml"
    file.write_text(text)
    sentence = shared_swarm.cli(
        "submit", str(file), "--json", node=shared_swarm.nodes[2]
    ).sentence()
    for word in expected:
        assert word in sentence
    # nothing was submitted
    assert shared_swarm.cli("whereis", "bad", node=shared_swarm.nodes[2]).rc == 1


def test_missing_spec(shared_swarm: Swarm) -> None:
    missing = str(shared_swarm.directory / "missing.yaml")
    assert missing in shared_swarm.cli("submit", missing, node=shared_swarm.nodes[0]).sentence()


@pytest.mark.parametrize(
    "command", first(["train", "whereis", "status", "infer", "export", "cancel"])
)
def test_an_unknown_network(shared_swarm: Swarm, command: str) -> None:
    source, output = shared_swarm.directory / "some.npy", str(shared_swarm.directory / "none")
    np.save(source, np.zeros((1, 64), np.float32))
    more = {
        "infer": ["--input", str(source), "--output", output],
        "export": ["--output", output],
        "train": ["--data", tiny_dataset(shared_swarm.directory)],
    }
    sentence = shared_swarm.cli(
        command, "nowhere", *more.get(command, []), node=shared_swarm.nodes[3]
    ).sentence()
    assert "there is no network 'nowhere'" in sentence


def test_an_unknown_vnode(shared_swarm: Swarm, trained_network: p2pnet.Network) -> None:
    sentence = shared_swarm.cli("whereis", "quiet/fc9", node=shared_swarm.nodes[0]).sentence()
    assert "fc9" in sentence
    assert "fc1" in sentence  # it lists the existing ones


def test_duplicate_network_name(shared_swarm: Swarm, trained_network: p2pnet.Network) -> None:
    file = shared_swarm.directory / "again.yaml"
    file.write_text(yaml.safe_dump({**DIGITS, "name": "quiet"}))
    assert (
        "exists already"
        in shared_swarm.cli("submit", str(file), node=shared_swarm.nodes[4]).sentence()
    )


def test_peers_that_cannot_orchestrate(shared_swarm: Swarm) -> None:
    file = shared_swarm.directory / "allowed.yaml"
    file.write_text(yaml.safe_dump({**DIGITS, "name": "allowed"}))
    submit = ("submit", str(file), "--allow")
    assert (
        "peer id nonsense"
        in shared_swarm.cli(*submit, "nonsense", node=shared_swarm.nodes[0]).sentence()
    )
    sentence = shared_swarm.cli(*submit, NOBODY, node=shared_swarm.nodes[0]).sentence()
    assert "none of the peers that may orchestrate" in sentence
    other = shared_swarm.nodes[1].peer_id
    sentence = shared_swarm.cli(
        *submit, NOBODY, "--orchestrator", other, node=shared_swarm.nodes[0]
    ).sentence()
    assert f"the chosen orchestrator {other}" in sentence


@pytest.mark.more
def test_only_the_owner_cancels_and_cancelling_is_final(shared_swarm: Swarm) -> None:
    owner, stranger = shared_swarm.nodes[2], shared_swarm.nodes[3]
    file = shared_swarm.directory / "doomed.yaml"
    file.write_text(yaml.safe_dump({**DIGITS, "name": "doomed"}))
    submitted = shared_swarm.cli("submit", str(file), "--json", node=owner)
    assert submitted.rc == 0, submitted.err
    assert (
        "only its owner can cancel it"
        in shared_swarm.cli("cancel", "doomed", node=stranger).sentence()
    )
    assert shared_swarm.cli("status", "doomed", "--json", node=stranger).json["state"] == "ready"
    reason = ("--reason", "it has served its turn")
    cancelled = shared_swarm.cli("cancel", "doomed", *reason, "--json", node=owner)
    assert cancelled.rc == 0, cancelled.err
    assert cancelled.json == {
        "network_id": submitted.json["network_id"],
        "name": "doomed",
        "closed": True,
    }
    for command in (
        ["cancel"],
        ["status"],
        ["train", "--data", tiny_dataset(shared_swarm.directory), "--json"],
    ):
        sentence = shared_swarm.cli(command[0], "doomed", *command[1:], node=owner).sentence()
        assert "its owner has closed doomed: it has served its turn" in sentence, command


ARRAYS: dict[str, tuple[Any, tuple[str, ...]]] = {
    "a wrong shape": (np.zeros((3, 63), np.float32), ("[64]", "[63]")),
    "a wrong dtype": (np.zeros((3, 64), np.complex64), ("float32", "complex64")),
    "no samples": (np.float32(1), ("float32", "samples first")),
}


@pytest.mark.parametrize("name", first(ARRAYS))
def test_input_with_wrong_shape(
    shared_swarm: Swarm, trained_network: p2pnet.Network, name: str
) -> None:
    array, expected = ARRAYS[name]
    source, output = shared_swarm.directory / "bad.npy", shared_swarm.directory / "bad-out.npy"
    np.save(source, array)
    sentence = shared_swarm.cli(
        "infer",
        "quiet",
        "--input",
        str(source),
        "--output",
        str(output),
        node=shared_swarm.nodes[0],
    ).sentence()
    for word in expected:
        assert word in sentence
    assert not output.exists()


def test_input_that_is_not_npy(shared_swarm: Swarm) -> None:
    source = shared_swarm.directory / "no.npy"
    source.write_text("not numbers")
    sentence = shared_swarm.cli(
        "infer",
        "quiet",
        "--input",
        str(source),
        "--output",
        "unwritten",
        node=shared_swarm.nodes[0],
    ).sentence()
    assert str(source) in sentence


def test_missing_data(shared_swarm: Swarm, trained_network: p2pnet.Network) -> None:
    sentence = shared_swarm.cli(
        "train", "quiet", "--data", "nonsense", node=shared_swarm.nodes[0]
    ).sentence()
    assert "'nonsense' is not training data" in sentence


USAGES = {
    "a subcommand": ["frobnicate"],
    "an option": ["members", "--frob"],
    "a size": ["join", "--memory", "much"],
    "a device": ["join", "--device", "gpu"],
    "no threads": ["join", "--threads", "0"],
    "no CPUs": ["join", "--cpus", "0"],
    "a port": ["join", "--grpc-port", "70000"],
    "a missing argument": ["submit"],
    "a duration": ["submit", "some.yaml", "--expires", "soon"],
    "a limit": ["submit", "some.yaml", "--hosts-max", "0"],
}


@pytest.mark.parametrize("name", first(USAGES))
def test_wrong_usage_exits_with_2(alone: Swarm, name: str) -> None:
    done = alone.cli(*USAGES[name])
    assert (done.rc, done.out) == (2, "")
    assert "Usage: p2pnet" in done.err
    assert "Traceback" not in done.err


@pytest.mark.parametrize(
    "addr", first(["/ip4/127.0.0.1/udp/1", "nonsense", "/ip4/256.0.0.1/tcp/0"])
)
def test_invalid_listen_address(alone: Swarm, addr: str) -> None:
    data_dir = str(alone.directory / "node")
    assert addr in alone.cli("join", "--listen", addr, "--data-dir", data_dir).sentence()
