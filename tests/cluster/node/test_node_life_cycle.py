"""A node's life cycle: start-up time, memory, shutdown and restart."""

from __future__ import annotations

import compileall
import json
import resource
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from digits import DIGITS
from swarm import COMMAND, LOOPBACK, START_S, STOP_S, Figure, Swarm, environment, run, until

import p2pnet
from p2pnet.graph.memory import host_bytes
from p2pnet.graph.spec import load_spec

MIB = 1 << 20
# On an idle machine: ready after 1.8 s, 100 MiB, `--help` in 0.2 s. The limits allow for load.
IDLE_RSS_BYTES_MAX = 110 * MIB
HELP_S = 3.0


@pytest.fixture
def alone(tmp_path: Path) -> Iterator[Swarm]:
    """An empty swarm."""
    with Swarm(tmp_path) as swarm:
        yield swarm


def test_node_starts_quickly_with_little_memory(tmp_path: Path, figure: Figure) -> None:
    # compiling would add to the memory
    compileall.compile_dir(Path(p2pnet.__file__).parent, quiet=1)
    with Swarm(tmp_path, cold=True) as swarm:
        node = swarm.join()
        figure(f"ready after {node.ready_after_s:.2f} s, {node.rss_bytes() / MIB:.0f} MiB")
        assert node.rss_bytes() < IDLE_RSS_BYTES_MAX
        assert "libtorch" not in node.libraries()
        node.leave()
        assert node.process.err == ""


@pytest.mark.parametrize("how", ["SIGINT", "SIGTERM", "leave", "end of the parent"])
def test_node_shuts_down_gracefully(alone: Swarm, how: str) -> None:
    node = alone.join()
    assert node.ready["new_network"]
    if how == "leave":
        left = alone.cli("leave", node=node)
        assert (left.rc, left.err) == (0, "")
        assert node.process.popen.poll() == 0
    elif how == "end of the parent":
        assert node.process.popen.stdin is not None
        node.process.popen.stdin.close()
    else:
        node.process.signal(signal.Signals[how])
    node.process.next_event("left")
    assert node.process.wait() == 0
    assert node.process.next_line() is None
    assert node.process.err == ""
    assert not (node.data_dir / "control.path").exists()
    assert "no node is running" in alone.cli("members", node=node).sentence()


def test_node_shuts_down_gracefully_with_closed_stdout(tmp_path: Path) -> None:
    """`p2pnet join | tee log`: Ctrl-C ends `tee` first."""
    command = [*COMMAND, "join", "--data-dir", str(tmp_path / "n"), "--listen", LOOPBACK]
    log = tmp_path / "err"
    with log.open("wb") as stderr:
        node = subprocess.Popen(
            command, env=environment(tmp_path), stdout=subprocess.PIPE, stderr=stderr, text=True
        )
    try:
        assert node.stdout is not None
        with node.stdout as output:
            assert any("Ctrl-C leaves" in line for line in output)
        node.send_signal(signal.SIGINT)
        assert node.wait(STOP_S) == 0
        assert log.read_text() == ""
        assert not (tmp_path / "n" / "control.path").exists()
    finally:
        node.kill()
        node.wait()


def test_a_node_logs_its_events(alone: Swarm) -> None:
    (node, other) = alone.grow(2, "--log-format", "json")
    assert node.process.is_silent()  # stdout is unaffected
    other.leave()
    until(lambda: "member_left" in node.process.err, START_S, "the other is gone")
    node.leave()
    logged = [json.loads(line) for line in node.process.err.splitlines()]
    events = [(line["name"], line["fields"]) for line in logged if line["fields"]]
    assert events[0] == ("member_came", {"peer": other.peer_id})
    assert ("member_left", {"peer": other.peer_id}) in events


def test_killed_node_restarts_with_its_identity(shared_swarm: Swarm) -> None:
    before = shared_swarm.join()
    shared_swarm.wait_until_all_see_all()
    before.kill()
    after = shared_swarm.join(data_dir=before.data_dir)
    assert after.peer_id == before.peer_id
    assert (after.addr, after.ready["grpc"]) == (before.addr, before.ready["grpc"])
    shared_swarm.wait_until_all_see_all()
    rows = shared_swarm.cli("members", "--json", node=shared_swarm.nodes[3]).json
    assert [row["addrs"] for row in rows if row["peer_id"] == after.peer_id] == [
        [after.addr.rpartition("/p2p/")[0]]
    ]
    after.leave()


def test_restarted_node_needs_no_bootstrap_peer(shared_swarm: Swarm) -> None:
    before = shared_swarm.join()
    shared_swarm.wait_until_all_see_all()
    before.leave()  # saves the known members
    nobody = shared_swarm.directory / "nobody.txt"
    nobody.write_text("")
    after = shared_swarm.join("--bootstrap", str(nobody), data_dir=before.data_dir)
    assert not after.ready["new_network"]
    shared_swarm.wait_until_all_see_all()
    after.leave()


def test_every_node_shows_the_same_members(shared_swarm: Swarm) -> None:
    shared_swarm.wait_until_all_see_all()
    expected = sorted(
        node.peer_id for node in shared_swarm.nodes if node.process.popen.poll() is None
    )
    shown = [shared_swarm.cli("members", "--json", node=node) for node in shared_swarm.nodes[:2]]
    shown.append(shared_swarm.cli("members", "--json", "--bootstrap", str(shared_swarm.bootstrap)))
    for asked in shown:
        assert (asked.rc, asked.err) == (0, "")
        alive = [row["peer_id"] for row in asked.json if row["state"] == "alive"]
        assert sorted(alive) == expected
        for row in asked.json:
            assert row["capabilities"]["memory_bytes"] > 0
    people = shared_swarm.cli("members", node=shared_swarm.nodes[0])
    for peer_id in expected:
        assert peer_id in people.out  # unabbreviated, so that it can be copied


@pytest.mark.parametrize("memory", ["1MiB", "8GiB"])
@pytest.mark.more
def test_memory_limit_bounds_hosted_layers(alone: Swarm, memory: str, figure: Figure) -> None:
    """The other node can hold 12.5 layers, so 24 layers need a node with enough memory."""
    alone.grow(1, "--memory", str(wide(18)[1]))
    (node,) = alone.grow(1, "--memory", memory)
    network = alone.nodes[0].client.submit(wide(24 if memory == "8GiB" else 12)[0])
    hosted = [row["vnode"] for row in network.locate() if row["peer_id"] == node.peer_id]
    figure(f"with {memory}: {hosted}")
    assert bool(hosted) == (memory == "8GiB")
    alone.grow(1, "--memory", "8GiB")
    node.leave()  # migrates its VNodes
    assert node.peer_id not in [row["peer_id"] for row in network.locate()]


def wide(layers: int) -> tuple[dict[str, Any], int]:
    """A spec with `layers` wide layers, and the memory that it needs."""
    config = {"in_features": 512, "out_features": 512}
    spec = {
        **DIGITS,
        "name": "wide",
        "inputs": {"x": {"shape": [512], "dtype": "float32"}},
        "nodes": [{"id": f"fc{i}", "type": "Linear", "config": config} for i in range(layers)],
    }
    graph = load_spec(spec)
    return spec, host_bytes(graph)


def cpu_s_of_children() -> float:
    """The CPU time of finished child processes."""
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return used.ru_utime + used.ru_stime


def test_help_is_instant_and_loads_nothing_heavy(tmp_path: Path, figure: Figure) -> None:
    env = environment(tmp_path)
    before_s = cpu_s_of_children()  # unaffected by other programs
    done = run([*COMMAND, "--help"], env)
    seconds = cpu_s_of_children() - before_s
    figure(f"p2pnet --help: {seconds:.2f} s of CPU")
    assert done.rc == 0
    assert "p2pnet join" in done.out
    assert seconds < HELP_S
    loaded = subprocess.run(
        [sys.executable, "-X", "importtime", *COMMAND[1:], "--help"],
        env=env, capture_output=True, text=True, timeout=START_S, check=True,
    ).stderr  # fmt: skip
    modules = {line.rpartition("|")[2].strip().partition(".")[0] for line in loaded.splitlines()}
    assert "click" in modules
    heavy = {"torch", "grpc", "libp2p", "trio", "numpy", "sklearn", "pydantic", "rich"}
    assert not modules & (heavy | {"asyncio", "cryptography", "google"})


def test_queries_load_no_large_library(
    shared_swarm: Swarm, trained_network: p2pnet.Network
) -> None:
    code = (
        "import sys; from p2pnet.cli import cli; "
        "cli.main(sys.argv[1:], standalone_mode=False); "
        "assert not {'numpy', 'torch', 'trio'} & {*sys.modules}"
    )
    for command in (["members"], ["whereis", "quiet"], ["status", "quiet"]):
        data_dir = str(shared_swarm.nodes[0].data_dir)
        done = run([sys.executable, "-c", code, *command, "--data-dir", data_dir], shared_swarm.env)
        assert (done.rc, done.err) == (0, "")
