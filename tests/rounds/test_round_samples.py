"""Trainers and audits select the same samples, however the dataset is sharded."""

from __future__ import annotations

import asyncio

import numpy as np
import pytest
from memory_wire import keypair_of
from small_network import small_graph
from tiny_language import CONTEXT, language_graph

from p2pnet.base.keys import sha256
from p2pnet.data.fitting import fit
from p2pnet.data.shards import encode_shards
from p2pnet.errors import RefusedError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.hops.refusals import BAD_REQUEST
from p2pnet.records.datasets import OpenDataset, sign_dataset
from p2pnet.rounds.algorithm.inner_loop import Data
from p2pnet.rounds.host import round_samples
from p2pnet.rounds.host.round_samples import ShardSamples, parts_of
from p2pnet.v1 import log_pb2, records_pb2

JOB = log_pb2.JobBegin()
IN_PART = 50  # not a multiple of CONTEXT; the last part of TEXT is shorter than a sequence
BYTES = np.arange(204, dtype=np.uint8)
TEXT = BYTES[:-1], BYTES[1:]
SORTED = np.arange(900, dtype=np.float32).reshape(150, 6), np.arange(150) // IN_PART


def loaded(graph: CompiledGraph, data: Data, peer: str) -> tuple[OpenDataset, Data]:
    parts = list(encode_shards(*data, IN_PART))
    about = records_pb2.Dataset(
        samples=len(data[0]),
        shard_samples=IN_PART,
        shards=[sha256(part) for part in parts],
        size_bytes=sum(map(len, parts)),
        columns=[records_pb2.Column(dtype=str(a.dtype), shape=a.shape[1:]) for a in data],
        created_at_ms=1,
        expires_at_ms=2,
    )
    dataset = sign_dataset(keypair_of("owner"), about)

    async def fetch(number: int) -> bytes:
        return parts[number]

    return dataset, asyncio.run(ShardSamples(graph, dataset, "me").load(JOB, peer, (), fetch))


def test_small_dataset_gives_the_samples_of_attached_training() -> None:
    for graph, data in ((language_graph(), TEXT), (small_graph(), SORTED)):
        np.testing.assert_equal(loaded(graph, data, "a")[1], fit(graph, *data))


@pytest.mark.parametrize("peer", "abcdef")
def test_audit_selects_the_shard_of_a_large_text(
    monkeypatch: pytest.MonkeyPatch, peer: str
) -> None:
    monkeypatch.setattr(round_samples, "SUBSET_BYTES_MAX", 500)
    graph = language_graph()
    dataset, (x, y) = loaded(graph, TEXT, peer)
    assert 0 < len(x) < len(BYTES) // CONTEXT
    assert (x[:, 0] % CONTEXT == 0).all()
    assert (np.diff(x) == 1).all()
    selecting = ShardSamples(graph, dataset, "").select(JOB, peer, (), fit(graph, *TEXT))
    np.testing.assert_equal((x, y), asyncio.run(selecting))


def test_shard_keeps_its_parts_in_order_even_with_one_class(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(round_samples, "SUBSET_BYTES_MAX", 3000)
    dataset, (_, y) = loaded(small_graph(), SORTED, "a")
    assert len(parts_of(dataset, "a")) == 2
    assert y.tolist() == np.repeat(parts_of(dataset, "a"), IN_PART).tolist()


def test_data_that_does_not_fit_is_a_bad_request() -> None:
    with pytest.raises(RefusedError, match="small is not a language model") as raised:
        loaded(small_graph(), TEXT, "a")
    assert raised.value.code == BAD_REQUEST
