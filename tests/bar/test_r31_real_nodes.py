"""R31 on real processes: five volunteers fetch a state from a trusted node with a limited uplink.

One is killed halfway and restarts. A client then fetches the state while one volunteer is paused.
"""

from __future__ import annotations

import json
import random
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from swarm import START_S, Node, Swarm, until

from p2pnet.base.keys import sha256
from p2pnet.errors import P2PNetError
from p2pnet.storage.transfers import CHUNK_BYTES
from p2pnet.v1.common_pb2 import BlobRef
from p2pnet.v1.vnode_pb2 import BlobChunk, ChunksRequest

pytestmark = pytest.mark.release

DATA = random.Random(0).randbytes(64 << 20)
DIGEST = sha256(DATA)
LIMIT = ("--bandwidth-up", "40Mbit")


def hold(node: Node, ref: BlobRef, network_id: str) -> bool:
    """Has a node fetch a state, as its own user may."""
    session = node.client.session
    return node.client.run(
        session.has_blob(node.peer_id, ref, network_id=network_id), timeout_s=120
    )


def downloaded(node: Node) -> dict[str, int]:
    lines = (node.data_dir / "events.jsonl").read_text().splitlines()
    return next((json.loads(line) for line in lines if '"downloaded"' in line), {})


def partial_bytes(node: Node) -> int:
    return sum(512 * file.stat().st_blocks for file in (node.data_dir / "blobs").glob(".put-*"))


async def first_chunk(asker: Node, node: Node) -> BlobChunk:
    session = asker.client.session
    async with session.stream(node.peer_id, "Blob/Chunks", BlobChunk, timeout_s=20) as stream:
        await stream.write(ChunksRequest(digest=DIGEST, chunks=b"\1"))
        return await stream.read() or BlobChunk()


def test_r31_real_nodes(tmp_path: Path, figure: Callable[[str], None]) -> None:
    with Swarm(tmp_path) as swarm, ThreadPoolExecutor(5) as pool:
        founder = swarm.join(*LIMIT)
        link = founder.client.create_community("club", private=False)["link"]
        network_id = founder.client.submit("digits").info.network_id  # members get only its states
        put = founder.client.session.put_blob
        founder.client.run(put(founder.peer_id, DATA, network_id=network_id, timeout_s=120))
        ref = BlobRef(digest=DIGEST, size_bytes=len(DATA), holders=[founder.peer_id])
        starting = [swarm.launch(tmp_path / f"v{n}", link, *LIMIT) for n in range(5)]
        killed, *others = [swarm.up(*started) for started in starting]
        swarm.wait_until_all_see_all()

        lost, *holds = [pool.submit(hold, node, ref, network_id) for node in (killed, *others)]
        until(lambda: partial_bytes(killed) > 40 << 20, START_S, "over half has arrived")
        assert killed.client.run(killed.client.session.info()).downloading.endswith("have arrived")
        killed.kill()
        with pytest.raises(P2PNetError):
            lost.result()
        killed.hang_up()
        kept_bytes = partial_bytes(killed)
        restarted = swarm.join(link, *LIMIT, data_dir=killed.data_dir)
        swarm.wait_until_all_see_all()
        assert all([hold(restarted, ref, network_id), *(each.result() for each in holds)])

        for node in (restarted, *others):
            assert sha256((node.data_dir / "blobs" / DIGEST.hex()).read_bytes()) == DIGEST
        until(lambda: all(map(downloaded, (restarted, *others))), START_S, "the events are written")
        events = [downloaded(node) for node in (restarted, *others)]
        repeated = (
            kept_bytes + events[0]["trusted_bytes"] + events[0]["volunteer_bytes"] - len(DATA)
        )
        # At most, all that the killed node had came from the trusted one.
        copies = (kept_bytes + sum(event["trusted_bytes"] for event in events)) / len(DATA)
        figure(f"at most {copies:.1f} copies from the trusted node; {repeated >> 20} MiB repeated")
        assert copies <= 3
        assert repeated <= 32 << 20

        assert swarm.cli("pause", node=others[0]).rc == 0
        refused, sent = (founder.client.run(first_chunk(founder, node)) for node in others[:2])
        assert refused.refusal.detail == "this peer is paused"
        assert sent.data == DATA[:CHUNK_BYTES]
        (others[1].data_dir / "blobs" / DIGEST.hex()).unlink()
        assert others[1].client.run(others[1].client.session.fetch(ref, ""), timeout_s=120) == DATA
