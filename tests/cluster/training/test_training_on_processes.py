"""Training on five processes: its traffic, its memory, and its exclusive access."""

from __future__ import annotations

import signal

import numpy as np
import pytest
from digits import BATCH, DIGITS, SEED, digits_batches, tiny_dataset
from swarm import START_S, Figure, Swarm, until

import p2pnet
from p2pnet.compute.state import model_digest

STEPS_TO_MEASURE = 5
MANY_STEPS = 20  # enough for the heap to stop growing


def test_export_matches_trained_weights(
    shared_swarm: Swarm, trained_network: p2pnet.Network, reference_digest: str
) -> None:
    output = shared_swarm.directory / "quiet.safetensors"
    done = shared_swarm.cli(
        "export", "quiet", "--output", str(output), "--json", node=shared_swarm.nodes[3]
    )
    assert (done.rc, done.err) == (0, "")
    assert done.json == {"tensors": 6, "model_digest": reference_digest, "release_digest": None}
    assert model_digest(trained_network.weights()) == reference_digest


def test_commit_can_be_audited_with_the_data(
    shared_swarm: Swarm, trained_network: p2pnet.Network
) -> None:
    options = ("--data", "digits:train", "--batch-size", str(BATCH), "--epochs", "9", "--json")
    honest = shared_swarm.cli(
        "audit", "quiet", *options, "--seed", str(SEED), node=shared_swarm.nodes[3]
    )
    assert (honest.rc, honest.json["verdict"], honest.json["differences"]) == (0, "same", {})
    from_seed = ("--seed", str(SEED), "--commits", f"0:{honest.json['step']}")
    whole = shared_swarm.cli("audit", "quiet", *options, *from_seed, node=shared_swarm.nodes[3])
    assert (whole.rc, whole.json["after_step"], whole.json["verdict"]) == (0, 0, "same")
    other = shared_swarm.cli(
        "audit", "quiet", *options, "--seed", str(SEED + 1), node=shared_swarm.nodes[3]
    )
    assert (other.rc, other.json["verdict"]) == (1, "different")


@pytest.mark.more
def test_activations_do_not_pass_through_the_orchestrator(
    shared_swarm: Swarm, trained_network: p2pnet.Network, figure: Figure
) -> None:
    # Use one network, so that the same hosts report in both cases.
    network = shared_swarm.nodes[1].client.submit({**DIGITS, "name": "traffic"}, hosts_min=5)
    bytes_a_step: dict[int, float] = {}
    before = 0
    for number, batch_size in enumerate((8, 256), start=1):
        for x, y in digits_batches(STEPS_TO_MEASURE, batch_size):
            network.train_step(x, y)
        network.finish()
        status = shared_swarm.cli("status", "traffic", "--json", node=shared_swarm.nodes[2]).json
        steps = number * STEPS_TO_MEASURE
        assert status["steps_decided"] == status["committed_step"] == steps
        bytes_a_step[batch_size] = (status["orchestrator_bytes"] - before) / STEPS_TO_MEASURE
        before = status["orchestrator_bytes"]
    figure(f"bytes through the orchestrator a step, by batch size: {bytes_a_step}")
    # 248 more samples are 63 KB of input, but add only a byte to the sample count
    assert 0 < bytes_a_step[256] <= bytes_a_step[8] + 16


@pytest.mark.more
def test_steps_reuse_memory(shared_swarm: Swarm, figure: Figure) -> None:
    """The gradients of 8 million weights are 8,192 pages."""
    nodes = [
        {"id": "up", "type": "Linear", "config": {"in_features": 1024, "out_features": 4096}},
        {"id": "down", "type": "Linear", "config": {"in_features": 4096, "out_features": 1024}},
    ]
    spec = {
        "name": "wide",
        "inputs": {"x": {"shape": [1024]}},
        "nodes": [{**node, "group": "all"} for node in nodes],
        "loss": {"id": "loss", "type": "MSELoss"},
        "optimizer": {"type": "SGD", "lr": 0.01},
        "cut_every": 1000,  # a commit takes memory
    }
    network = shared_swarm.nodes[1].client.submit(spec)
    x = np.ones((1, 1024), np.float32)
    for _ in range(MANY_STEPS):
        network.train_step(x, x)
    home = network.locate("up")[0]["peer_id"]
    (host,) = (
        node
        for node in shared_swarm.nodes
        if node.peer_id == home and node.process.popen.poll() is None
    )
    before = host.page_faults()
    for _ in range(MANY_STEPS):
        network.train_step(x, x)
    new = (host.page_faults() - before) / MANY_STEPS
    network.cancel()
    figure(f"a step of 8 million weights: {new:.0f} new pages")
    assert new < 4096


def test_training_is_exclusive_and_survives_ctrl_c(
    shared_swarm: Swarm, trained_network: p2pnet.Network
) -> None:
    first, second = shared_swarm.nodes[1], shared_swarm.nodes[2]
    network = first.client.submit({**DIGITS, "name": "busy"}, access={"train": "anyone"})
    events = first.events()
    train = ("train", "busy", "--json", "--data")
    forever = ("digits:train", "--epochs", "1000", "--data-dir", str(first.data_dir))
    training = shared_swarm.process(*train, *forever)
    events.next("decided")

    refused = shared_swarm.cli(*train, tiny_dataset(shared_swarm.directory), node=second).sentence()
    assert "is being trained by somebody else" in refused

    training.signal(signal.SIGINT)
    assert training.wait() == 130
    assert [line for line in training.err.splitlines() if line] == [
        "p2pnet: to resume at the sample where busy stopped, run the same command",
        "p2pnet: interrupted",
    ]
    # Decided steps are kept: the orchestrator commits them when the feeder disconnects.
    until(lambda: _all_is_committed(network), START_S, "what was decided is committed")
    before = network.status().committed_step
    assert before > 0
    x, y = digits_batches(1)[0]
    assert np.isfinite(network.train_step(x, y))
    assert network.finish() == before + 1


def _all_is_committed(network: p2pnet.Network) -> bool:
    status = network.status()
    return status.committed_step == status.step


def test_a_trained_network_answers_from_any_node(
    shared_swarm: Swarm, trained_network: p2pnet.Network
) -> None:
    x, y = digits_batches(1, 256)[0]
    source, output = shared_swarm.directory / "x.npy", shared_swarm.directory / "out.npy"
    np.save(source, x)
    done = shared_swarm.cli(
        "infer", "quiet", "--input", str(source), "--output", str(output), "--json",
        node=shared_swarm.nodes[4],
    )  # fmt: skip
    assert (done.rc, done.err) == (0, "")
    assert done.json["shape"] == [256, 10]
    assert (np.load(output).argmax(axis=1) == y).mean() > 0.5  # chance is 0.1
