"""Buckets give the same bits as tensors that are quantized one by one."""

import numpy as np
import pytest

from p2pnet.hops.tensors import quantize_int8, through
from p2pnet.rounds.algorithm.buckets import BUCKET_VALUES_MAX, buckets_of

SHAPES = (8, 64), (256,), (3, 5), (), (512,), (BUCKET_VALUES_MAX,), (2, 128), (300,)


@pytest.fixture
def state():
    rng = np.random.default_rng(0)
    return {f"param.{n}": rng.standard_normal(shape, np.float32) for n, shape in enumerate(SHAPES)}


def test_a_bucket_ends_at_a_partial_block_or_at_its_limit(state) -> None:
    others = {"buffer.mean": np.zeros(4), "opt.0.exp_avg": state["param.0"]}
    assert [len(bucket.shapes) for bucket in buckets_of(others | state)] == [3, 1, 1, 1, 2]


def test_a_bucket_is_quantized_like_its_tensors(state) -> None:
    for bucket in buckets_of(state):
        packed = bucket.quantize(bucket.join(state.__getitem__))
        for name, tensor in bucket.split(bucket.dequantize(packed.__getitem__)).items():
            assert packed[name].tobytes() == bytes(quantize_int8(state[name].ravel()))
            np.testing.assert_array_equal(tensor, through(state[name], "int8"), strict=True)
