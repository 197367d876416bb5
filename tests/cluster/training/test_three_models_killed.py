"""An MLP, a ResNet and a transformer on real processes equal torch, also if a host dies.

`submit` takes the torch models unchanged. The short form trains a few steps.
"""

from __future__ import annotations

import functools
import signal
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from digits import memory_for
from reference_run import train_reference
from swarm import Events, Figure, Node, Swarm, until
from three_models import (
    MODELS,
    batches,
    graph_of,
    options,
    seeded_model,
    torch_reference,
    worst_error,
)

import p2pnet
from p2pnet.from_torch.models import states_of

pytestmark = pytest.mark.more

STEPS = 10
SNAPSHOT_EVERY = 4
DIES_AFTER = 6  # between two snapshots
EXACT = 1e-6
DECIDED_S = COPIED_S = 60.0
OPTIMIZER = {"mlp": "Adam", "resnet": "SGD", "transformer": "AdamW"}
MICRO_BATCHES, CLIP_NORM = 2, 1.0
BATCH_MAX = {"mlp": 1024, "resnet": 16, "transformer": 16}  # so that all need similar memory


def settings(model: str) -> dict[str, Any]:
    """A model's training settings."""
    return {
        "micro_batches": MICRO_BATCHES,
        "clip_norm": CLIP_NORM,
        "cut_every": SNAPSHOT_EVERY,
        "batch_max": BATCH_MAX[model],
    }


@functools.cache
def host() -> tuple[str, ...]:
    """The options of a node that can hold only part of each model."""
    graphs = [graph_of(model, OPTIMIZER[model], **settings(model)) for model in MODELS]
    return "--faults", *memory_for(2, *graphs)


@pytest.fixture(scope="module")
def swarm(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Swarm]:
    """A swarm that can hold one network at a time, but not on a single host."""
    with Swarm(tmp_path_factory.mktemp("three")) as swarm:
        swarm.grow(1, "--faults", "--memory", "0")  # the orchestrator, which hosts nothing
        swarm.grow(6, *host())
        yield swarm


@contextmanager
def submitted(swarm: Swarm, model: str, name: str, **more: Any) -> Iterator[p2pnet.Network]:
    """Submits a network, and cancels it afterwards."""
    chosen = options(model, OPTIMIZER[model], **settings(model), **more)
    network = swarm.nodes[0].client.submit(seeded_model(model), name=name, **chosen)
    yield network
    network.cancel()
    swarm.nodes[0].wait_until_nothing_is_hosted()


def reference_digest(directory: Path, model: str, **more: Any) -> str:
    """The digest of an undisturbed run."""
    graph = graph_of(model, OPTIMIZER[model], **settings(model), **more)
    states = states_of(seeded_model(model), graph)
    return train_reference(directory, graph, batches(model, STEPS), states).digest


def train_through_a_death(
    swarm: Swarm, network: p2pnet.Network, model: str, number: signal.Signals = signal.SIGKILL
) -> list[int]:
    """Kills or stops a host during its backward pass; returns the steps in order of decision.

    Before this returns, the host is replaced or resumed.
    """
    events = swarm.nodes[0].events()
    fed = batches(model, STEPS)
    for x, y in fed[:DIES_AFTER]:
        network.train_step(x, y)
    victim, vnode = _a_host(swarm, network)

    def kill() -> None:
        victim.stop_at("backward", vnode)
        victim.kill(number)

    killer = threading.Thread(target=kill)
    killer.start()
    for x, y in fed[DIES_AFTER:]:
        network.train_step(x, y)
    killer.join()
    network.finish()
    if number == signal.SIGKILL:
        swarm.grow(1, *host())
    else:
        victim.kill(signal.SIGCONT)
    return _decided(events)


def _a_host(swarm: Swarm, network: p2pnet.Network) -> tuple[Node, str]:
    """A node that hosts a VNode with weights."""
    graph = network.graph  # fetching the weights would force a commit
    rows = [row for row in network.locate() if graph.node(row["vnode"]).param_shapes]
    return next(
        (node, row["vnode"])
        for row in rows
        for node in swarm.nodes
        if row["peer_id"] == node.peer_id and row.get("role") != "standby"
    )


def _is_copied(network: p2pnet.Network) -> bool:
    hosts = Counter(row["vnode"] for row in network.locate())
    return all(hosts[vnode] == 2 for vnode in network.graph.vnodes())


def _decided(events: Events) -> list[int]:
    steps: list[int] = []
    while not steps or steps[-1] < STEPS:
        steps.append(events.next("decided", DECIDED_S)[1]["step"])
    return steps


@pytest.mark.parametrize("model", MODELS)
@pytest.mark.release  # CI has this kill in test_training_with_kills, and these models in-process
def test_result_equals_torch_despite_a_kill(
    swarm: Swarm, tmp_path: Path, model: str, figure: Figure
) -> None:
    with submitted(swarm, model, f"{model}-storm") as network:
        hosts = {row["peer_id"] for row in network.locate()}
        assert len(hosts) >= 2
        steps = train_through_a_death(swarm, network, model)
        assert len(steps) > STEPS, "it did not go back to the cut: was nobody killed?"
        asked = swarm.nodes[-1].client.network(network.name)
        assert asked.digest() == network.digest() == reference_digest(tmp_path, model)
        ours = {name: tensor.numpy() for name, tensor in network.state_dict().items()}
    plain, _ = torch_reference(model, OPTIMIZER[model], STEPS, MICRO_BATCHES, CLIP_NORM)
    error, tensor = worst_error(ours, plain)
    figure(f"{model} over {len(hosts)} hosts: largest relative error {error:.1e}, in {tensor}")
    assert error <= EXACT, tensor


@pytest.mark.parametrize(
    ("model", "shards", "number"),
    [
        ("mlp", 1, signal.SIGKILL),
        ("resnet", MICRO_BATCHES, signal.SIGKILL),
        ("mlp", MICRO_BATCHES, signal.SIGSTOP),
    ],
)
@pytest.mark.ci_cases("resnet-2-9", "mlp-2-19")
def test_with_replicas_a_kill_repeats_no_step(
    swarm: Swarm, tmp_path: Path, model: str, shards: int, number: signal.Signals
) -> None:
    with submitted(swarm, model, f"{model}-{number.name}", replicas=2, lanes=shards) as network:
        # A host that still looks full would get its replicas only 30 s later.
        until(lambda: _is_copied(network), COPIED_S, "each VNode is on two hosts")
        steps = train_through_a_death(swarm, network, model, number)
        assert steps == list(range(1, STEPS + 1))  # each was decided once
        assert network.digest() == reference_digest(tmp_path, model, lanes=shards)
