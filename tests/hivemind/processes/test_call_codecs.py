"""Round trips between our tensor encoding and hivemind's codecs, in a separate process."""

from __future__ import annotations

import os
import sys

import pytest
from swarm import run
from world import preloaded_fork_server

_TRIED = """
import json
import numpy as np
import torch
from hivemind.compression import deserialize_torch_tensor, serialize_torch_tensor
from p2pnet.hivemind.experts.uids import CallError, Expert, Slot
from p2pnet.hivemind.experts.incoming_calls import COMPRESSIONS, TensorAssembler, Packed
from p2pnet.hivemind.experts.calls_shell import pack, unpack
from p2pnet.graph.settings import TensorSpec

x = np.random.default_rng(0).standard_normal((32, 64), np.float32)
expert = Expert("a.0", "", True, (Slot("x", TensorSpec((64,))),), (), 32, "forward")

def taken(message):
    assembler = TensorAssembler(expert, backward=False)
    assembler.add(message)
    (packed,) = assembler.done()
    return unpack(packed)

said = {}
for name, code in COMPRESSIONS.items():
    came = taken(serialize_torch_tensor(torch.tensor(x), code))
    went = deserialize_torch_tensor(pack(x, code)).numpy()
    assert came.dtype == went.dtype == np.float32
    said[name] = [float(abs(came - x).max()), float(abs(went - x).max())]
flat = pack(np.ones((2, 64), np.float32), COMPRESSIONS["UNIFORM_8BIT"])
said["flat"] = float(abs(deserialize_torch_tensor(flat).numpy() - 1).max())
whole = pack(np.arange(6).reshape(2, 3), COMPRESSIONS["FLOAT16"])
said["whole"] = deserialize_torch_tensor(whole).tolist()
lie = (1).to_bytes(8, "little") + bytes(4) + bytes([7] * 64)
try:
    unpack(Packed((1, 64), "float32", COMPRESSIONS["QUANTILE_8BIT"], bytearray(lie)))
except CallError as error:
    said["lie"] = str(error)
print(json.dumps(said))
"""

ERROR_MAX = {
    "NONE": 0.0, "FLOAT16": 2e-3, "MEANSTD_16BIT": 2e-3, "QUANTILE_8BIT": 0.5, "UNIFORM_8BIT": 0.5
}  # fmt: skip


@pytest.mark.more
def test_every_codec_carries_a_tensor_both_ways() -> None:
    done = run([sys.executable, "-c", _TRIED], dict(os.environ), server=preloaded_fork_server())
    assert done.rc == 0, done.err
    errors = done.json
    assert errors.pop("flat") == 0  # constant tensors are sent uncompressed
    assert errors.pop("whole") == [[0, 1, 2], [3, 4, 5]]
    assert errors.pop("lie").startswith("a tensor is not valid QUANTILE_8BIT: ")
    assert sorted(errors) == sorted(ERROR_MAX)
    for name, (came, went) in errors.items():
        assert max(came, went) <= ERROR_MAX[name], (name, came, went)
