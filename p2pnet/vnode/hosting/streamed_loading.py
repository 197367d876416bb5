"""Puts a network's frozen states on this disk, and gives a runner components that read them."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Mapping
from functools import partial

from p2pnet.base.units import format_size
from p2pnet.compute.weights.disk_state import CheckedFile, DiskState
from p2pnet.compute.weights.layer_window import LayerWindow
from p2pnet.errors import ForgedError, RefusedError
from p2pnet.graph.streaming import streamed_vnodes
from p2pnet.hops.refusals import FAILED
from p2pnet.storage.blob_service import BlobService
from p2pnet.v1.common_pb2 import BlobRef
from p2pnet.vnode.executor import ComputePool
from p2pnet.vnode.hosting.hosted_network import HostedNetwork
from p2pnet.vnode.training.stage_runner import StageRunner

logger = logging.getLogger(__name__)


async def load_streamed(
    compute: ComputePool,
    blobs: BlobService,
    runner: StageRunner,
    net: HostedNetwork,
    states: Mapping[str, BlobRef],
    vnodes: Collection[str],
) -> set[str]:
    """Loads some of the `streamed_vnodes`, and returns those whose weights stay on the disk.

    Raises:
        P2PNetError: the disk has no room for them, or as in `load_vnode`.
    """
    layers, window = streamed_vnodes(net.graph), LayerWindow()
    refs = {vnode: states[vnode] for vnode in vnodes if vnode in states}
    sizes = {ref.digest: ref.size_bytes for ref in refs.values()}
    size_bytes, room_bytes = sum(sizes.values()), await blobs.local.room_bytes(sizes)
    if room_bytes < size_bytes:
        raise RefusedError(
            f"this peer lacks the memory for the weights, and they need {format_size(size_bytes)} "
            f"of disk, of which it has {format_size(room_bytes)}: raise its --disk and free some "
            "space, or raise its --memory",
            code=FAILED,
        )

    def opened(digest: bytes, layer: int | None) -> DiskState:
        return DiskState(CheckedFile(partial(blobs.open_unverified, digest), digest), window, layer)

    for vnode, ref in refs.items():
        await blobs.hold(ref, net.network_id, net.guard)
        state = await asyncio.to_thread(opened, ref.digest, layers[vnode])
        if state.step:
            raise ForgedError(f"received the state of {vnode} after step {state.step}, not 0")
        await compute.run(runner.do_make_streamed, vnode, state)
    logger.warning(
        "%s does not fit into this node's --memory, so it trains with %s of weights on its disk, "
        "and reads them in each pass",
        net.graph.name,
        format_size(size_bytes),
    )
    return set(refs)
