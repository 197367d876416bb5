"""A network with its log and states in a bucket depends on no particular peer."""

from __future__ import annotations

from pathlib import Path

import pytest
from digits import DIGITS, STEPS, digits_batches
from s3_server import serving
from swarm import Figure, Swarm

BUCKET = "networks"
URL = f"s3://{BUCKET}/shared"
DIES_AFTER = 12  # between two snapshots


@pytest.mark.more
def test_a_run_with_its_state_in_a_bucket_outlives_orchestrator_and_hosts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, reference_digest: str, figure: Figure
) -> None:
    with serving(monkeypatch, BUCKET) as s3, Swarm(tmp_path) as swarm:
        swarm.grow(4, "--state", URL)
        client = swarm.nodes[0].client
        network = client.submit({**DIGITS, "name": "bucket"}, orchestrator=swarm.nodes[1].peer_id)
        batches = digits_batches()
        for x, y in batches[:DIES_AFTER]:
            network.train_step(x, y)
        swarm.nodes[1].kill()  # the orchestrator, which also hosts VNodes
        for x, y in batches[DIES_AFTER:]:
            network.train_step(x, y)
        network.finish()
        assert network.digest() == reference_digest
        assert network.status().committed_step == STEPS
        assert network.status().term > 1
        log = [key for key in s3.objects if key.startswith("shared/log/")]
        states = [key for key in s3.objects if key.startswith("shared/states/")]
        assert [key[-14:] for key in sorted(log)] == [
            f"{slot:08d}.entry" for slot in range(1, len(log) + 1)
        ]
        # Three VNodes have weights; identical states share one object.
        assert len(states) >= 3 * (STEPS // DIGITS["cut_every"])
        figure(f"{len(log)} entries, {len(states)} states, {len(s3.requests)} requests")

        s3.fault = lambda method, key: "503"
        refused = swarm.cli("submit", str(_spec(tmp_path)), node=swarm.nodes[2])
        assert "it answers 503" in refused.sentence()


@pytest.mark.more
def test_network_moves_between_bucket_and_peers_bit_identically(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, reference_digest: str
) -> None:
    with serving(monkeypatch, BUCKET), Swarm(tmp_path) as swarm:
        swarm.grow(2, "--state", URL)
        client = swarm.nodes[0].client
        network = client.submit({**DIGITS, "name": "stored"})
        batches = digits_batches()
        for x, y in batches[:DIES_AFTER]:
            network.train_step(x, y)
        network.finish()
        asked = ("state", "copy", "stored", "peers", "--as", "kept", "--json")
        copied = swarm.cli(*asked, node=swarm.nodes[0])
        assert copied.err == ""
        assert copied.json["step"] == DIES_AFTER
        network.cancel()
        kept = client.network("kept")
        for x, y in batches[DIES_AFTER:]:
            kept.train_step(x, y)
        assert kept.digest() == reference_digest
        assert kept.info.state_url == ""
        back = kept.copy("back", to=URL)
        assert back.digest() == reference_digest
        assert back.info.state_url == URL


def _spec(directory: Path) -> Path:
    path = directory / "small.yaml"
    path.write_text(
        "name: small\n"
        "inputs: {x: {shape: [4], dtype: float32}}\n"
        "nodes: [{id: fc, type: Linear, config: {in_features: 4, out_features: 2}}]\n"
        "loss: {id: loss, type: CrossEntropyLoss}\n"
        "optimizer: {type: SGD, lr: 0.1}\n"
    )
    return path
