"""A swarm that a file's tests share, and its processes' output in failure reports."""

from __future__ import annotations

from collections.abc import Generator, Iterator

import pytest
from digits import DIGITS, digits_batches, torch_reference
from swarm import Swarm

import p2pnet
from p2pnet.compute.state import model_digest


@pytest.fixture(scope="module")
def shared_swarm(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Swarm]:
    """Five nodes that no test kills. A test that adds nodes removes them again.

    They end with the file, since idling through a session would cost more than starting anew.
    """
    with Swarm(tmp_path_factory.mktemp("shared")) as swarm:
        swarm.grow(5, "--faults")
        yield swarm


@pytest.fixture(scope="module")
def trained_network(shared_swarm: Swarm) -> p2pnet.Network:
    """The digits network, fully trained without faults; orchestrated by node 1."""
    network = shared_swarm.nodes[1].client.submit({**DIGITS, "name": "quiet"}, hosts_min=5)
    for x, y in digits_batches():
        network.train_step(x, y)
    network.finish()
    return network


@pytest.fixture(scope="session")
def reference_digest() -> str:
    """Plain torch's digest, which every run on the same batches must reach despite faults."""
    return model_digest(torch_reference())


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Function,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.failed:
        for value in getattr(item, "funcargs", {}).values():
            swarm = getattr(value, "swarm", value)
            if isinstance(swarm, Swarm):
                report.sections.append(("process output", swarm.describe()))
    return report
