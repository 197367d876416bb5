"""Reads a language model's samples, in a session without a swarm."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace

import pytest

from p2pnet.base.keys import KeyPair
from p2pnet.client import datasets
from p2pnet.data import token_shards
from p2pnet.graph.spec import load_spec
from p2pnet.records.policy import SWARM_POLICY
from p2pnet.training.data.training_data import TrainingData

OWNER = KeyPair.from_seed(bytes(32))
SPEC = {
    "name": "lm",
    "inputs": {"x": {"shape": [8], "dtype": "int64"}},
    "context": 512,
    "nodes": [
        {"id": "embed", "type": "Embedding", "config": {"num_embeddings": 256, "embedding_dim": 4}},
        {"id": "head", "type": "Linear", "config": {"in_features": 4, "out_features": 256}},
    ],
    "loss": {"id": "loss", "type": "CrossEntropyLoss", "config": {"class_dim": -1}},
    "optimizer": {"type": "SGD"},
}
PACKED, WINDOWED = load_spec(SPEC | {"max_length": 16}), load_spec(SPEC)


@pytest.fixture
def session(tmp_path, monkeypatch):
    """A session whose swarm is a dict of datasets."""
    stored = {}

    async def upload(session, dataset, samples):
        blobs = {}

        async def put_shard(peer_id, signed, blob, digest):
            blobs[digest] = blob

        await datasets._send_shards(SimpleNamespace(put_shard=put_shard), "", dataset, samples)
        stored[dataset.about.name or dataset.dataset_id] = dataset
        shards.update(blobs)

    async def all_named(session, name):
        return {stored[name].dataset_id: (stored[name], ["holder"])} if name in stored else {}

    async def get_blob(holder, digest, **options):
        return shards[digest]

    async def policy():
        return SWARM_POLICY

    async def kept(session):
        return {}

    shards = {}
    monkeypatch.setattr(datasets, "kept", kept)
    monkeypatch.setattr(datasets, "upload", upload)
    monkeypatch.setattr(datasets, "all_named", all_named)
    monkeypatch.setattr(token_shards, "SHARD_BYTES", 100)
    monkeypatch.chdir(tmp_path)
    Path("corpus").mkdir()
    for letter in "abcde":
        Path("corpus", letter).write_text(letter * 64)
    return SimpleNamespace(token_cache=tmp_path / "tokens", get_blob=get_blob, policy=policy)


def samples(session, ref, graph=PACKED, **options):
    x, y = asyncio.run(TrainingData(ref, **options).samples(session, graph))
    return x[:].tolist(), y[:].tolist()
