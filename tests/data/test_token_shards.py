"""Tokenized samples as a stored dataset."""

import asyncio
import contextlib

import numpy as np
import pytest

from p2pnet.base.keys import KeyPair
from p2pnet.data import token_shards
from p2pnet.data.shards import assemble
from p2pnet.data.token_samples import samples_of, write_samples
from p2pnet.data.token_shards import decode_shard, encode_shards, select_shard
from p2pnet.errors import ForgedError, MalformedError, UsageError
from p2pnet.records.datasets import sign_dataset
from p2pnet.v1 import records_pb2

OWNER = KeyPair.from_seed(bytes(32))


def stored(samples):
    about = sign_dataset(OWNER, token_shards.describe(samples)).about
    return about, list(encode_shards(samples, len(about.shards)))


def fetched(about, shards, numbers):
    async def fetch(number):
        return shards[number]

    return samples_of(*asyncio.run(assemble(about, numbers, fetch))[:2])


def assert_same(one, other):
    assert np.array_equal(one.x[:], other.x[:])
    assert np.array_equal(one.y[:], other.y[:])


@pytest.mark.parametrize("count", [1, 2, 7, 101])
def test_shards_are_self_contained_and_restore_the_order(monkeypatch, count):
    monkeypatch.setattr(token_shards, "SHARD_BYTES", 300)
    rng = np.random.default_rng(count)
    rows = [
        (rng.integers(70_000, size=n), rng.random(n) < 0.95) for n in rng.integers(9, 40, count)
    ]
    samples = write_samples(rows, 70_000)
    about, shards = stored(samples)
    count, trained, longest = samples.totals
    assert about.tokens == records_pb2.Tokens(
        count=count, trained=trained, longest=longest, top=samples.top
    )
    assert_same(fetched(about, shards, range(len(shards))), samples)
    for number in range(len(shards)):
        part = fetched(about, shards, range(number, number + 1))
        assert_same(part, select_shard(samples, len(shards), number))


@pytest.mark.parametrize(("token", "size"), [(65_535, 2), (65_536, 4)])
def test_a_stored_token_takes_2_or_4_bytes(token, size):
    tokens = np.full(513, token)
    for mask, overhead in ((None, 0.02), (np.arange(513) > 100, 0.15)):
        about, _ = stored(write_samples([(tokens, mask)] * 100, token + 1))
        assert size < about.size_bytes / (100 * 512) < size + overhead


def test_each_shard_mixes_sorted_and_periodic_data():
    samples = write_samples([([row // 400, row % 8], None) for row in range(1600)], 8)
    for shard in range(8):
        part = select_shard(samples, 8, shard)
        assert np.bincount(part.x[:][:, 0]).tolist() == [50] * 4
        assert np.bincount(part.y[:][:, 0], minlength=8).min() > 10


def test_damaged_shards_are_refused_or_stay_within_the_description():
    about, (shard,) = stored(write_samples([([1, 2, 3], [0, 0, 1]), ([4, 5], None)], 6))
    for size in range(len(shard)):
        with pytest.raises(ForgedError):
            list(decode_shard(about, 0, shard[:size]))
        with contextlib.suppress(ForgedError):
            changed = shard[:size] + bytes([shard[size] ^ 0x41]) + shard[size + 1 :]
            assert all(max(tokens) <= 5 for tokens, _ in decode_shard(about, 0, changed))


def test_too_many_tokens_are_refused(monkeypatch):
    monkeypatch.setattr(token_shards, "TOKENS_BYTES_MAX", 100)
    with pytest.raises(UsageError, match="has 99 tokens, but a dataset has up to"):
        stored(write_samples([(range(100), None)], 100))


def test_a_description_with_absurd_counts_is_refused():
    about, _ = stored(write_samples([([1, 2], None)], 3))
    about.tokens.count = 2**63
    with pytest.raises(MalformedError, match="out of range"):
        sign_dataset(OWNER, about)
