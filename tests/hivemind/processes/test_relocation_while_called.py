"""VNodes are relocated while a stock RemoteExpert calls them, which only notices a delay."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from functools import partial
from typing import Any

import numpy as np
import pytest
from calling import NO_ROOM, UID, Calling, samples
from relocated_networks import CALLED, NARROW, RATE, TRAINED
from swarm import Figure, Node
from world import Stock, World

import p2pnet

KEY = "p2pnet.lin.fc"
STEPS = 7  # before and after a host leaves
# Time to detect a killed host, reallocate its VNode and restore its state.
LONGEST_S = 30.0


def move_away(world: World, host: Node, how: str) -> None:
    """Drains or kills the host."""
    if how == "killed":
        host.kill()
    else:
        drained = world.swarm.cli("drain", node=host)
        assert (drained.rc, drained.err) == (0, "")


class Trained:
    """A linear network that a caller trains, with a local reference copy."""

    def __init__(self, client: Stock, network: p2pnet.Network, uid: str) -> None:
        self._client, self._network, self._uid = client, network, uid
        weights = network.weights()
        self._weight, self._bias = weights["fc.weight"].copy(), weights["fc.bias"].copy()

    def steps(self, numbers: Iterator[int], count: int) -> None:
        """Trains, and checks that each step is applied exactly once."""
        for number in itertools.islice(numbers, count):
            self._step(number)

    def _step(self, number: int) -> None:
        x, gradient = samples(2 * number + 2, NARROW)[:2], samples(2 * number + 3, NARROW)[:2]
        (y,), (given,) = self._client.backward(self._uid, [x], [gradient])
        np.testing.assert_allclose(y, x @ self._weight.T + self._bias, rtol=1e-4, atol=1e-4)
        np.testing.assert_allclose(given, gradient @ self._weight, rtol=1e-4, atol=1e-4)
        self._weight -= RATE * gradient.T @ x
        self._bias -= RATE * gradient.sum(0)

    def check_weights(self) -> None:
        """Asserts that the committed weights equal the reference."""
        after = self._network.weights()
        np.testing.assert_allclose(after["fc.weight"], self._weight, rtol=1e-4, atol=1e-5)
        np.testing.assert_allclose(after["fc.bias"], self._bias, rtol=1e-4, atol=1e-5)


@pytest.mark.more
def test_callers_outlive_hosts_that_are_drained_and_killed(world: World, figure: Figure) -> None:
    beside, _ = world.nodes(2, *NO_ROOM)  # they outlive the hosts, and hold replicas of the states
    host = world.node()
    network = beside.client.submit(CALLED)
    training = beside.client.submit({**TRAINED, "name": "trained"})
    gateway = world.gateway(beside)
    client = world.stock(gateway.addrs)
    client.until_found(UID, "trained.0")
    trained = Trained(client, training, "trained.0")
    steps = itertools.count()
    term = client.until_got(KEY)[host.peer_id][0]["epoch"]

    with Calling(client, UID, samples(2, NARROW)) as calling:
        for how in ("drained", "killed"):
            trained.steps(steps, STEPS)
            calling.until_answered()
            before = len(calling.calls)
            successor = world.node()
            move_away(world, host, how)
            trained.steps(steps, STEPS)
            # Find the current host from hivemind's DHT alone.
            found = client.until_got(KEY, partial(hosted_by, successor))
            calling.until_answered()
            assert found[successor.peer_id][0]["epoch"] > term
            for each in (network, training):
                assert each.locate("fc")[0]["peer_id"] == successor.peer_id
            longest_s = max(call.ended - call.began for call in calling.calls[before:])
            figure(f"host {how}: {len(calling.calls)} calls, the longest {longest_s:.2f} s")
            assert longest_s < LONGEST_S
            host, term = successor, found[successor.peer_id][0]["epoch"]

    assert calling.failed() == []
    for call in calling.calls:
        np.testing.assert_array_equal(call.output, calling.calls[0].output)
    assert gateway.stop() == 0  # which commits what was trained
    trained.check_weights()


def hosted_by(node: Node, found: dict[str, Any]) -> bool:
    """Whether a VNode's record names this node as its host."""
    return node.peer_id in found and bool(found[node.peer_id][0]["addrs"])
