"""With every codec, the result of training does not depend on the placement."""

from __future__ import annotations

from pathlib import Path

import pytest
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from small_network import plain, submit, train

from p2pnet.v1 import common_pb2

pytestmark = pytest.mark.runs_on("virtual asyncio")

STEPS = 3


async def trained(directory: Path, nodes: str, codec: str) -> tuple[str, list[int]]:
    """Trains on these nodes. Returns the model digest and the codecs used between hosts."""
    seen: list[int] = []
    async with MemorySwarm(directory, nodes) as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id, codec=codec)
        result = await train(session, network, STEPS)
        for call in swarm.sent_calls:
            if call.method == "VNode/Train" and call.source in swarm.nodes:
                tensor = call.request.tensor
                seen.extend([tensor.codec] * (tensor.dtype == common_pb2.DTYPE_FLOAT32))
    return result.digest, seen


@pytest.mark.parametrize("codec", ["raw", "auto", "zstd"])
async def test_lossless_codecs_change_nothing(tmp_path: Path, codec: str) -> None:
    digest, seen = await trained(tmp_path, "abcd", codec)
    assert digest == plain(STEPS)[0]
    assert seen


@pytest.mark.parametrize(
    ("codec", "number"), [("fp16", common_pb2.CODEC_FP16), ("int8", common_pb2.CODEC_INT8)]
)
async def test_lossy_codecs_act_the_same_within_a_host(
    tmp_path: Path, codec: str, number: int
) -> None:
    spread, seen = await trained(tmp_path / "many", "abcd", codec)
    assert seen
    assert set(seen) == {number}
    alone, none = await trained(tmp_path / "one", "a", codec)
    assert none == []
    assert spread == alone
    assert spread != plain(STEPS)[0]
