"""Two gateways in one hivemind swarm: only one at a time announces an expert."""

from __future__ import annotations

import time

import numpy as np
import pytest
from calling import UID, samples
from relocated_networks import NARROW, RATE, TRAINED
from swarm import START_S, Figure
from world import Stock, World, until_observed

RENEWALS = 2


def until_renewed(client: Stock, holder: str) -> None:
    """Waits until the same gateway has renewed the expert's record a few times."""
    _, left_s = client.get(UID)
    expires = time.monotonic() + left_s
    renewals = 0

    def renewed() -> bool:
        nonlocal expires, renewals
        now, left_s = client.get(UID)
        assert now == holder
        if time.monotonic() + left_s > expires + 1:
            expires, renewals = time.monotonic() + left_s, renewals + 1
        return renewals == RENEWALS

    until_observed(renewed, START_S, "the expert's record is renewed")


@pytest.mark.more
def test_the_standby_gateway_takes_over_an_expert(world: World, figure: Figure) -> None:
    one, two = world.nodes(2)
    network = two.client.submit(TRAINED)
    weight = network.weights()["fc.weight"]
    first = world.gateway(one)
    client = world.stock(first.addrs)
    client.until_found(UID)
    second = world.gateway(two, "--initial-peers", first.addrs[0])
    later = world.stock(second.addrs)
    until_renewed(client, first.peer_id)
    x, gradient = samples(2, NARROW), samples(3, NARROW)[:2]
    for peer in (client, later):
        peer.backward(UID, [x], [gradient])
    until_observed(
        lambda: network.status().committed_step == 2, START_S, "what was trained is committed"
    )

    first.kill()
    began = time.monotonic()
    until_observed(
        lambda: later.experts([UID]) == [second.peer_id], START_S, "the other one has the expert"
    )
    figure(f"gateway killed: another has its expert {time.monotonic() - began:.0f} s later")
    later.backward(UID, [x], [gradient])
    assert second.stop() == 0
    expected = weight - 3 * RATE * gradient.T @ x
    np.testing.assert_allclose(network.weights()["fc.weight"], expected, rtol=1e-4, atol=1e-5)
