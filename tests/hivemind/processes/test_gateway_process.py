"""The gateway process: startup, error messages and shutdown."""

from __future__ import annotations

import json
import re
import signal
import socket
import stat
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest
from swarm import COMMAND, Node, Process, until
from swarm import run as run_command
from world import Gateway, World, preloaded_fork_server

LOOPBACK = ("--listen", "/ip4/127.0.0.1/tcp/0")
NOBODY = "12D3KooWGDcJAbCAS4oip9F2NJact6PT4J5TNG6W2TP4ktajKrHE"
# A hivemind peer with a skewed clock, since a test cannot set the machine's.
LATE_PEER = """
import sys, time
import hivemind.dht.protocol as protocol
protocol.get_dht_time = lambda: time.time() - 100
from hivemind.dht import DHT
dht = DHT(start=True, auto_nat=False, nat_port_map=False, use_relay=False)
print(dht.get_visible_maddrs()[0], flush=True)
sys.stdin.read()
"""
NO_HIVEMIND = """
import importlib.util as util
find_spec = util.find_spec
util.find_spec = lambda name, *rest: None if name == "hivemind" else find_spec(name, *rest)
from p2pnet.cli import main
main()
"""


@pytest.fixture(scope="module")
def node(world: World) -> Node:
    return world.node()


@pytest.fixture(scope="module")
def others(world: World, node: Node) -> list[Node]:
    """Two more nodes."""
    return world.nodes(2)


@pytest.fixture(autouse=True)
def _alone(request: pytest.FixtureRequest, world: World) -> None:
    """Ends earlier tests' processes, except nodes, and fails if they leave anything behind."""
    if "gateway" not in request.fixturenames:
        world.clear()


@pytest.fixture
def gateway(world: World, node: Node) -> Gateway:
    """The node's gateway, reused from the previous test if it still runs."""
    running = [each for each in world.running() if each.node is node]
    return running[0] if running else world.gateway(node, *LOOPBACK)


@pytest.fixture
def port() -> Iterator[socket.socket]:
    """A port that is in use."""
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        yield taken


def addr_of(taken: socket.socket) -> str:
    return f"/ip4/127.0.0.1/tcp/{taken.getsockname()[1]}"


def command(node: Node, *options: str) -> Sequence[str]:
    return [*COMMAND, "gateway", "hivemind", "--data-dir", str(node.data_dir), *options]


def sentence(world: World, node: Node, *options: str) -> str:
    """The error message of a gateway that fails to start."""
    return run_command(
        command(node, *options), world.swarm.env, server=preloaded_fork_server()
    ).sentence()


def left(gateway: Gateway) -> list[Path]:
    """The gateway's files in the data directory, except the persistent ones."""
    kept = ("identity", "lock", "ports")
    folder = gateway.node.data_dir / "gateway"
    return [path for path in sorted(folder.iterdir()) if path.name not in kept]


def last_line(process: Process) -> dict[str, str]:
    line = process.next_line()
    assert line is not None, process.describe()
    event: dict[str, str] = json.loads(line)
    return event


@pytest.mark.more
def test_gateway_prints_its_addresses_and_cleans_up(world: World, node: Node) -> None:
    gateway = world.gateway(node, *LOOPBACK, cold=True)
    assert gateway.ready["node"] == node.peer_id
    assert re.fullmatch(r"/ip4/127\.0\.0\.1/tcp/\d+/p2p/\w+", gateway.addrs[0])
    assert gateway.addrs[0].endswith(f"/p2p/{gateway.peer_id}")
    identity = node.data_dir / "gateway" / "identity"
    assert stat.S_IMODE(identity.stat().st_mode) == 0o600
    assert left(gateway) != []
    assert gateway.stop(signal.SIGTERM) == 0
    assert last_line(gateway.process) == {"event": "left"}
    assert gateway.process.err == ""
    assert left(gateway) == []
    assert world.leftovers() == []
    again = world.gateway(node, *LOOPBACK)
    assert again.ready == gateway.ready
    assert again.stop(signal.SIGINT) == 0
    assert again.process.err == ""


def test_only_one_gateway_per_data_dir(world: World, node: Node, gateway: Gateway) -> None:
    output = sentence(world, node, *LOOPBACK)
    assert f"process {gateway.process.pid}" in output
    assert str(node.data_dir) in output


@pytest.mark.more
def test_a_killed_daemon_restarts_with_its_identity_and_storage(
    world: World, gateway: Gateway
) -> None:
    client = world.stock(gateway.addrs)
    assert client.ask("store", key="a", value=1, for_s=300)["stored"]
    gateway.kill_daemon()
    gateway.until_logged("hivemind's daemon was killed by signal 9")
    gateway.until_logged(f"running again, with the same peer id …{gateway.peer_id[-8:]}")
    later = world.stock(gateway.addrs)  # at the same address, which has the peer id
    later.until_got("a")  # it has kept the values that it stored for others
    assert "Traceback" not in gateway.process.err


def test_a_wrong_peer_at_the_address_is_reported(
    world: World, gateway: Gateway, others: list[Node]
) -> None:
    old = f"{gateway.addrs[0].partition('/p2p/')[0]}/p2p/{NOBODY}"
    second = world.launch_gateway(others[0], *LOOPBACK, "--initial-peers", old)
    second.until_logged("a peer with another id answers there")


def test_a_killed_gateway_leaves_nothing_behind(gateway: Gateway) -> None:
    gateway.kill()
    until(lambda: left(gateway) == [] and not gateway.family.pids(), 5.0, "nothing is left")


@pytest.mark.more
def test_a_stopped_daemon_does_not_block_shutdown(world: World, gateway: Gateway) -> None:
    gateway.family.signal(signal.SIGSTOP)
    assert gateway.stop() == 0
    assert world.leftovers() == []


def test_a_missing_node_is_reported(world: World, tmp_path: Path) -> None:
    ask = [*COMMAND, "gateway", "hivemind", "--data-dir", str(tmp_path / "none")]
    output = run_command(ask, world.swarm.env, server=preloaded_fork_server()).sentence()
    assert "no node is running in" in output


def test_without_hivemind_it_says_what_to_install(world: World) -> None:
    ask = [sys.executable, "-c", NO_HIVEMIND, "gateway", "hivemind"]
    output = run_command(ask, world.swarm.env, server=preloaded_fork_server()).sentence()
    assert "hivemind is not installed: run `" in output


def test_permanent_errors_are_reported_immediately(world: World, node: Node) -> None:
    for options, message in (
        (("--listen", "foo"), "cannot use the multiaddr foo"),
        (("--listen", "/ip4/127.0.0.1/tcp/99999"), "the multiaddr /ip4/127.0.0.1/tcp/99999"),
        (("--listen", "/ip4/192.0.2.1/tcp/0"), "is not an address of this machine"),
        (("--initial-peers", "/ip4/127.0.0.1/tcp/1"), "'/ip4/127.0.0.1/tcp/1' is not a multiaddr"),
        (("--initial-peers", "/ip4/127.0.0.1/tcp/x/p2p/Qm"), "--initial-peers: "),
        ((*LOOPBACK, "--announce", "bar"), "cannot use the multiaddr bar"),
    ):
        assert message in sentence(world, node, *options)


@pytest.mark.more
def test_a_taken_port_is_tried_a_few_times(world: World, node: Node, port: socket.socket) -> None:
    gateway = world.launch_gateway(node, "--listen", addr_of(port))
    assert gateway.process.wait() == 1
    output = gateway.process.err.splitlines()
    where = addr_of(port).replace("/ip4/", "").replace("/tcp/", ":")
    assert f"another program uses {where}" in output[0]
    assert "retrying in 1 s" in output[0]
    assert "retrying" not in output[-1]
    assert gateway.process.next_line() is None


def test_an_automatically_chosen_port_is_replaced_if_taken(
    world: World, node: Node, port: socket.socket
) -> None:
    folder = node.data_dir / "gateway"
    folder.mkdir(exist_ok=True)
    (folder / "ports").write_text(json.dumps({LOOPBACK[1]: addr_of(port)}))
    gateway = world.gateway(node, *LOOPBACK)
    assert not gateway.addrs[0].startswith(f"{addr_of(port)}/")


@pytest.mark.more
def test_a_swarm_that_is_down_is_waited_for_and_found_again(
    world: World, node: Node, others: list[Node]
) -> None:
    two, three = others
    first = world.gateway(node, *LOOPBACK)
    joined = world.gateway(two, *LOOPBACK, "--initial-peers", first.addrs[0])
    first.kill()
    joining = world.launch_gateway(three, *LOOPBACK, "--initial-peers", first.addrs[0])
    joining.until_logged("connection refused")
    joining.until_logged("restarting hivemind's daemon (try 2)")
    joined.until_logged("lost the hivemind swarm: no peer of the hivemind swarm can be reached")
    again = world.gateway(node, *LOOPBACK)
    assert again.addrs == first.addrs
    joining.wait_ready()
    joined.until_logged("reconnected to the hivemind swarm")
    client = world.stock(joined.addrs)
    assert client.ask("store", key="a", value=1, for_s=300)["stored"]
    world.stock(joining.addrs).until_got("a")  # reached through the first peer, so it is one swarm


def test_clock_skew_is_reported(world: World, node: Node) -> None:
    late, family = world.start([sys.executable, "-c", LATE_PEER], preloaded_fork_server())
    addr = late.next_line()
    assert addr is not None
    gateway = world.launch_gateway(node, *LOOPBACK, "--initial-peers", addr.strip())
    output = gateway.until_logged("this machine's clock is")
    assert "100 s ahead of the hivemind swarm's" in output
    assert "timedatectl" in output
    sockets = family.sockets()
    family.signal(signal.SIGKILL)
    for path in sockets:  # hivemind leaves them when it is killed
        path.unlink(missing_ok=True)


def test_libp2p_is_not_in_its_process(world: World) -> None:
    script = (  # imports only the gateway and hivemind's server
        "import sys, p2pnet.cli, p2pnet.hivemind.gateway_process\n"
        "names = [name for name in sys.modules if name.partition('.')[0] == 'libp2p']\n"
        "assert 'hivemind' in sys.modules and not names, names"
    )
    done = run_command(
        [sys.executable, "-c", script], world.swarm.env, server=preloaded_fork_server()
    )
    assert done.rc == 0, done.err


# These tests stop the node, so they come last.


@pytest.mark.more
def test_a_node_that_comes_back_is_found_again(world: World, node: Node) -> None:
    gateway = world.gateway(node, *LOOPBACK)
    node.hang_up()
    node.kill()
    gateway.until_logged("does not answer; waiting for")
    node.process, _, _ = world.swarm.launch(node.data_dir)
    node.process.next_event("ready")
    gateway.until_logged(f"the node in {node.data_dir} is back")
    assert gateway.stop() == 0
    assert "Traceback" not in gateway.process.err


@pytest.mark.more
def test_it_ends_when_its_node_is_gone(world: World, node: Node) -> None:
    gateway = world.gateway(node, *LOOPBACK, "--patience", "3")
    node.kill()
    assert gateway.process.wait() == 1
    lines = gateway.process.err.splitlines()
    assert "does not answer; waiting for up to 3 s" in lines[0]
    assert f"the node in {node.data_dir} has been gone for" in lines[-1]
    assert "Traceback" not in gateway.process.err
    assert left(gateway) == []
