"""Malformed calls and garbage in hivemind's DHT cost a gateway little, and its experts stay up."""

from __future__ import annotations

import sys
import time
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pytest
from calling import LINEAR, UID, WIDTH, samples
from swarm import START_S
from swarm import run as run_command
from world import Gateway, Stock, StockError, World, preloaded_fork_server, until_observed

from p2pnet.hivemind.swarm.dht_entries import ENTRY_VALID_S

pytestmark = pytest.mark.more

MIB = 1 << 20
GROWTH_BYTES_MAX = 64 * MIB  # allowed for refused calls of 100 MiB, and for a flood
GOOD = "lin/fc.0"
FLOOD_S = 300.0  # for storing 120 MiB sequentially; only a bug exceeds it


@dataclass(frozen=True)
class Setup:
    """A gateway and a client in the swarm of one hivemind peer."""

    gateway: Gateway
    client: Stock


@pytest.fixture(scope="module")
def setup(world: World) -> Setup:
    node = world.node()
    node.client.submit(LINEAR)
    one = world.stock()  # hivemind's own peer, which stores any value
    gateway = world.gateway(node, "--initial-peers", one.addrs[0])
    client = world.stock(one.addrs)
    client.until_found(UID, GOOD)
    return Setup(gateway, client)


def test_units_that_import_hivemind(world: World) -> None:
    script = str(Path(__file__).with_name("inside.py"))
    done = run_command([sys.executable, script], world.swarm.env, server=preloaded_fork_server())
    assert done.rc == 0, done.err
    assert done.out.count("check_") >= 10


def test_bad_calls_are_refused_with_a_reason(setup: Setup) -> None:
    gateway, client = setup.gateway, setup.client
    (good,) = client.forward(UID, samples(3))

    assert f"float32[{WIDTH}]" in refused(client, {"zeros": [3, 7]})
    assert f"float32[{WIDTH}]" in refused(client, {"zeros": [3, WIDTH, 2]})
    assert "sample" in refused(client, {"zeros": [0, WIDTH]})
    assert "sample" in refused(client, {"zeros": [2000, WIDTH]})  # batch_max is 1024
    before_bytes = peak_bytes(gateway, reset=True)
    for _ in range(2):
        refused(client, {"zeros": [25_600, WIDTH]})  # 100 MiB
    assert peak_bytes(gateway) - before_bytes < GROWTH_BYTES_MAX

    with pytest.raises(StockError, match="no expert"):
        client.forward("lin.1", samples(3))
    np.testing.assert_array_equal(client.forward(UID, samples(3))[0], good)
    assert "Traceback" not in gateway.process.err
    assert gateway.node.process.err == ""


def refused(client: Stock, x: object) -> str:
    """The gateway's one-sentence refusal, as hivemind's client shows it."""
    with pytest.raises(StockError) as refusal:
        client.ask("forward", uid=UID, inputs=[x])
    message = str(refusal.value)
    assert "Traceback" not in message
    assert UID in message, message
    return message


def test_garbage_and_floods_of_strangers(setup: Setup) -> None:
    gateway, client = setup.gateway, setup.client
    (expected,) = client.forward(UID, samples(2))

    before_bytes = peak_bytes(gateway, reset=True)
    began = time.monotonic()
    assert client.ask("litter", keys=[UID], for_s=300)["taken"] > 0
    keys = [f"k{n}" for n in range(40)]
    flood = client.ask("litter", FLOOD_S, keys=keys, for_s=600, size_bytes=3 * MIB)
    assert flood["taken"] == 40  # by hivemind's peer, and not by the gateway
    until_observed(
        lambda: client.experts([UID]) == [gateway.peer_id], START_S, "the record is there again"
    )

    def outlived() -> bool:  # the other record, which is renewed constantly
        assert client.experts([GOOD]) == [gateway.peer_id]
        return time.monotonic() - began > 1.5 * ENTRY_VALID_S

    until_observed(outlived, START_S, "the record would have run out")
    assert client.experts([UID]) == [gateway.peer_id]
    np.testing.assert_array_equal(client.forward(UID, samples(2))[0], expected)
    assert peak_bytes(gateway) - before_bytes < GROWTH_BYTES_MAX
    assert gateway.process.err == ""


def peak_bytes(gateway: Gateway, *, reset: bool = False) -> int:
    """The gateway's peak memory. `reset` restarts the measurement."""
    directory = Path(f"/proc/{gateway.process.pid}")
    if reset:
        (directory / "clear_refs").write_text("5")  # see proc(5)
    status = (directory / "status").read_text()
    line = next(line for line in status.splitlines() if line.startswith("VmHWM:"))
    return int(line.split()[1]) * 1024
