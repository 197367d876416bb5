"""The gateway or its Go daemon is killed while a stock client calls through it."""

from __future__ import annotations

import numpy as np
import pytest
from calling import LINEAR, UID, Calling, samples
from swarm import Figure
from world import Gateway, Stock, World

pytestmark = pytest.mark.more

AT_ONCE_S = 10.0  # a call that cannot be answered must fail within this time


@pytest.fixture(scope="module")
def gateway(world: World) -> Gateway:
    node = world.node()
    node.client.submit(LINEAR)
    return world.gateway(node)


@pytest.fixture(scope="module")
def client(world: World, gateway: Gateway) -> Stock:
    client = world.stock(gateway.addrs)
    client.until_found(UID)
    return client


def test_a_killed_go_daemon_is_started_again(
    gateway: Gateway, client: Stock, figure: Figure
) -> None:
    with Calling(client, UID, samples(2)) as calling:
        calling.until_answered()
        for _ in range(2):
            killed = gateway.kill_daemon()
            failure = calling.until_failed()
            assert failure.ended - failure.began < AT_ONCE_S
            calling.until_answered()
            assert gateway.daemon() != killed
    assert_alike(calling)
    output = gateway.until_logged("was killed by signal 9")
    assert "Traceback" not in output
    figure(f"Go daemon killed twice: at most {calling.pause_s():.1f} s without an answer")
    client.until_found(UID)
    client.until_got("p2pnet.lin.fc")


def test_a_killed_gateway_restarts_with_the_same_identity(
    world: World, gateway: Gateway, client: Stock, figure: Figure
) -> None:
    node = gateway.node
    with Calling(client, UID, samples(2)) as calling:
        calling.until_answered()
        gateway.kill()
        assert world.leftovers() == []
        failure = calling.until_failed()
        again = world.gateway(node)
        assert (again.peer_id, again.addrs) == (gateway.peer_id, gateway.addrs)
        calling.until_answered()  # the same RemoteExpert, without a new lookup
    figure(f"gateway killed: {calling.pause_s():.1f} s without an answer: {failure.error[:100]}")
    assert_alike(calling)
    later = world.stock(again.addrs)
    later.until_found(UID)
    np.testing.assert_array_equal(later.forward(UID, samples(2))[0], calling.calls[0].output)
    assert again.stop() == 0
    assert world.leftovers() == []
    assert node.process.err == ""


def assert_alike(calling: Calling) -> None:
    """Asserts that all outputs are equal."""
    for call in calling.calls:
        if call.output is not None:
            np.testing.assert_array_equal(call.output, calling.calls[0].output)
