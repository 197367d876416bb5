"""A node finds its p2pnet swarm through an untrusted hivemind swarm."""

from __future__ import annotations

import base64
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from family import MARK, Family
from swarm import START_S, STOP_S, Node, Result, run, until
from world import Stock, World, preloaded_fork_server

from p2pnet.base import keys
from p2pnet.base.keys import KeyPair
from p2pnet.bootstrap.introduction import key_of, make_introduction
from p2pnet.v1 import common_pb2

LOOPBACK = "/ip4/127.0.0.1/tcp/0"
LOOKUP = (sys.executable, "-m", "p2pnet.hivemind.swarm.lookup")
NOBODY = f"/ip4/127.0.0.1/tcp/1/p2p/{KeyPair.from_seed(bytes(32)).peer_id}"
KEY = key_of("main")


@pytest.fixture(scope="module")
def peer(world: World) -> Stock:
    """A hivemind peer, which stores any value."""
    return world.stock()


@pytest.fixture(scope="module")
def first(world: World) -> Node:
    """The node that the others look for."""
    return world.node("--public")


def introduction(n: int, *, name: str, kad: str = "/p2pnet/kad/1.0.0", age_s: int = 0) -> bytes:
    """An introduction of a nonexistent node."""
    signed = make_introduction(
        KeyPair.from_seed(bytes([n]) * 32),
        name=name,
        addrs=["/ip4/127.0.0.1/tcp/1"],
        kad_protocol=kad,
        valid_s=60,
        wall_ms=round(1000 * (time.time() - age_s)),
    )
    return signed.SerializeToString(deterministic=True)


def spoiled(name: str) -> dict[str, object]:
    """Invalid values that anyone could store under the name's key, by sub-key."""
    good = introduction(9, name=name)
    in_anothers_name = common_pb2.Signed.FromString(good)
    in_anothers_name.public_key = KeyPair.from_seed(bytes([8]) * 32).public_key
    raws = {
        "no-introduction": b"join us!",
        "long": bytes(10_000),  # over 16 KiB hivemind.DHT breaks its own pipe
        "forged": in_anothers_name.SerializeToString(),
        "changed": good.replace(b"/tcp/1/", b"/tcp/2/"),
        "run-out": introduction(10, name=name, age_s=100),
        "other-dht": introduction(11, name=name, kad="/other/kad"),
        KeyPair.from_seed(bytes([9]) * 32).peer_id: keys.sha256(good),
    }
    packed: dict[str, object] = {
        sub: {"bytes": base64.b64encode(raw).decode()} for sub, raw in raws.items()
    }
    return {**packed, "a-dict": {"addrs": [NOBODY]}, "a-list": [1, [2, [3]]], "nothing": None}


def lookup(world: World, *arguments: str) -> Result:
    """Runs the lookup program that a node uses."""
    return run([*LOOKUP, *arguments], world.swarm.env, server=preloaded_fork_server())


def error_of(done: Result, code: int) -> str:
    """The error message of a failed lookup."""
    assert (done.rc, done.out) == (code, ""), done
    [line] = done.err.splitlines()
    assert line.startswith("p2pnet: "), done
    return line


@pytest.mark.more
def test_each_failure_has_its_own_sentence(world: World, peer: Stock, first: Node) -> None:
    other = f"/ip4/127.0.0.1/tcp/2/p2p/{KeyPair.from_seed(bytes([1]) * 32).peer_id}"
    done = error_of(lookup(world, NOBODY, other), 4)
    assert f"{NOBODY}: connection refused; {other}: connection refused" in done
    assert "has no introduction" in error_of(lookup(world, NOBODY, peer.addrs[0]), 5)
    assert "not a multiaddr" in error_of(lookup(world, peer.addrs[0], "nonsense"), 2)
    assert "/p2p/PEER_ID is missing" in error_of(lookup(world, "/ip4/127.0.0.1/tcp/1"), 2)
    assert "not a valid swarm name" in error_of(lookup(world, "--name", "a.b", NOBODY), 2)
    assert "does not answer as a peer of a hivemind DHT" in error_of(lookup(world, first.addr), 4)
    name = "other-net"
    swarm = ("--bootstrap", f"hivemind:{peer.addrs[0]}#{name}")
    with world.fork_lookups():
        nothing = world.swarm.cli("members", *swarm).sentence()
        for subkey, spoil in spoiled(name).items():
            peer.ask("store", key=key_of(name), subkey=subkey, value=spoil, for_s=3600)
        unusable = world.swarm.cli("members", *swarm).sentence()
    assert "has no introduction under p2pnet.other-net.bootstrap" in nothing
    assert "1 x its swarm needs --kad-protocol /other/kad" in unusable


@pytest.mark.more
def test_a_node_joins_with_nothing_but_a_hivemind_peer(
    world: World, peer: Stock, first: Node
) -> None:
    gateway = world.gateway(first, "--initial-peers", peer.addrs[0], "--listen", LOOPBACK)
    held = peer.until_got(KEY)
    assert list(held) == [first.peer_id]
    value, left_s = held[first.peer_id]
    assert list(value) == ["bytes"]
    assert 60 < left_s <= 120
    for subkey, spoil in spoiled("main").items():
        assert peer.ask("store", key=KEY, subkey=subkey, value=spoil, for_s=3600)["stored"]
    swarm = f"hivemind:{peer.addrs[0]}"
    # A new node has no remembered members to fall back on.
    second = world.swarm.join("--bootstrap", swarm)  # an unforked lookup, as users get it
    world.swarm.wait_until_all_see_all()
    assert second.ready["new_network"] is False
    assert second.process.err == ""
    with world.fork_lookups():
        seen = world.swarm.cli("members", "--json", "--bootstrap", swarm)
    assert sorted(row["peer_id"] for row in seen.json) == sorted([first.peer_id, second.peer_id])
    assert gateway.stop() == 0


@pytest.mark.more
def test_a_node_starts_while_the_swarm_is_down_and_joins_when_it_is_up(
    world: World, first: Node
) -> None:
    gateway = world.gateway(first, "--listen", LOOPBACK, "--name", "lab")
    [addr] = gateway.addrs
    assert gateway.stop() == 0, gateway.process.describe()
    with world.fork_lookups():
        second = world.swarm.join("--public", "--bootstrap", f"hivemind:{addr}#lab")
        until(lambda: "this node keeps trying" in second.process.err, START_S, "it says so")
        assert f"{addr}: connection refused; this node keeps trying" in second.process.err
        assert second.alive() == [second.peer_id]
        again = world.gateway(first, "--listen", LOOPBACK, "--name", "lab")
        assert again.addrs == [addr]
        world.swarm.wait_until_all_see_all()


@pytest.fixture
def silent() -> Iterator[str]:
    """The address of a peer that accepts connections but never responds."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        peer_id = KeyPair.from_seed(bytes([2]) * 32).peer_id
        yield f"/ip4/127.0.0.1/tcp/{server.getsockname()[1]}/p2p/{peer_id}"


@pytest.mark.more
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL, signal.SIGINT])
def test_a_terminated_lookup_leaves_nothing_behind(
    world: World,
    silent: str,
    number: signal.Signals,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(world.swarm.env, "TMPDIR", str(tmp_path))
    process, family = world.start([*LOOKUP, silent], preloaded_fork_server())
    until(family.daemons, START_S, "the Go daemon runs")
    process.signal(number)
    assert process.wait() != 0
    until(lambda: not family.pids(), STOP_S, "its processes end")
    assert not list(tmp_path.glob("p2pnet-lookup-*"))


@pytest.mark.more
def test_a_stopping_node_ends_its_lookup(
    world: World, silent: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    mine = Family(f"{world.swarm.env[MARK]}mine.")
    monkeypatch.setitem(world.swarm.env, MARK, mine.mark)
    node = world.swarm.join("--public", "--bootstrap", f"hivemind:{silent}")
    until(mine.daemons, START_S, "the Go daemon runs")
    node.leave()
    until(lambda: not mine.pids(), STOP_S, "its processes end")


@pytest.fixture
def without(tmp_path: Path) -> tuple[list[str], dict[str, str]]:
    """A Python command and environment with all our packages except hivemind."""
    packages = tmp_path / "packages"
    packages.mkdir()
    for folder in (Path(entry) for entry in sys.path if entry.endswith("site-packages")):
        for entry in sorted(folder.iterdir()):
            if not entry.name.startswith("hivemind"):
                (packages / entry.name).symlink_to(entry)
    here = Path(__file__).parents[3]  # an editable install has no folder in site-packages
    path = os.pathsep.join([str(here), str(packages)])
    return [sys.executable, "-S"], {**os.environ, "HOME": str(tmp_path), "PYTHONPATH": path}


@pytest.mark.more
def test_without_hivemind_one_sentence_says_what_to_install(
    without: tuple[list[str], dict[str, str]], tmp_path: Path
) -> None:
    python, env = without
    found = subprocess.run([*python, "-c", "import p2pnet.cli, hivemind"], env=env, text=True,
                           capture_output=True, check=False)  # fmt: skip
    assert "No module named 'hivemind'" in found.stderr, "this Python lacks it, and only it"
    install = " pip install "
    asked = run([*python, "-P", "-m", "p2pnet.hivemind.swarm.lookup", NOBODY], env)
    assert install in error_of(asked, 3)
    join = [*python, "-m", "p2pnet", "join", "--data-dir", str(tmp_path / "d"), "--bootstrap"]
    assert install in run([*join, f"hivemind:{NOBODY}"], env).sentence()
