"""Downloading a network's weights into a dict or a file, under torch's names."""

from __future__ import annotations

import asyncio
import errno
import os
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import safetensors.numpy
import torch
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from small_network import batch, plain, submit, train

from p2pnet.api.network_weights import fetch_weights, write_weights
from p2pnet.client.connection import with_timeout
from p2pnet.compute.state import model_digest
from p2pnet.errors import ForgedError, ResourceError, UnreachableError, UsageError
from p2pnet.orchestrator.requests import SNAPSHOT_S
from p2pnet.orchestrator.training import commits
from p2pnet.storage.transfers import CHUNK_BYTES
from p2pnet.training.feeder.feeder_shell import TrainingRun
from p2pnet.v1.common_pb2 import BlobRef
from p2pnet.vnode.hosting.loading import LoadedVNodes

pytestmark = pytest.mark.runs_on("virtual asyncio")

SHAPES = {
    "fc1.bias": (8,),
    "fc1.weight": (8, 6),
    "fc2.bias": (6,),
    "fc2.weight": (6, 8),
    "out.bias": (3,),
    "out.weight": (3, 6),
}


async def test_weights_match_torch_in_value_and_name(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        await train(session, network, 5)
        weights = await fetch_weights(session, network, await session.snapshot(network))
        assert {name: array.shape for name, array in sorted(weights.items())} == SHAPES
        assert model_digest(weights) == plain(5)[0]


async def test_weights_come_from_any_remaining_holder(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abcdefg") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        trained = await train(session, network, 3)
        states = trained.done.states
        *others, last = states["fc1"].holders
        assert len(others) >= 2
        with pytest.raises(UnreachableError, match="that held a state still has it"):
            await session.fetch(BlobRef(digest=bytes(32), holders=others), "")
        for vnode in states:  # only one VNode's holders matter here
            states[vnode].holders[:] = [*dict.fromkeys([*states[vnode].holders, last])]
        for holder in others:
            swarm.kill(holder)
        assert model_digest(await fetch_weights(session, network, states)) == plain(3)[0]
        swarm.kill(last)
        with pytest.raises(UnreachableError, match="a state now: cannot reach peer"):
            await fetch_weights(session, network, states)


async def test_states_from_different_steps_are_rejected(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        older = dict((await train(session, network, 3)).done.states)
        newer = dict((await train(session, network, 4, first=4)).done.states)
        with pytest.raises(ForgedError, match=r"several steps: \[3, 4\]"):
            await fetch_weights(session, network, newer | {"fc1": older["fc1"]})


async def test_states_in_a_directory_are_read_directly(tmp_path: Path) -> None:
    url = f"file://{tmp_path}/shared"
    async with MemorySwarm(tmp_path, "abc", state_url=url) as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        network = await session.find(network.name)
        assert network.state_url == url
        trained = await train(session, network, 3)
        assert trained.digest == plain(3)[0]
        assert not [call for call in swarm.sent_calls if call.method == "Blob/Get"]


async def test_weights_during_training_are_from_the_last_commit(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        run = TrainingRun(session, network)
        for step in range(1, 6):
            x, y = batch(step)
            await run.step({"x": x}, y)
        weights = await fetch_weights(session, network, await session.snapshot(network))
        assert model_digest(weights) == plain(3)[0]
        await run.finish()


def arrays() -> dict[str, Any]:
    return {
        "fc1.weight": np.arange(6, dtype=np.float32).reshape(2, 3),
        "n": np.array(7, np.float32),
    }


def test_written_file_has_the_weights(tmp_path: Path) -> None:
    path = tmp_path / "weights.safetensors"
    path.write_bytes(b"of before")
    write_weights(path, arrays())
    found = safetensors.numpy.load_file(path)
    assert sorted(found) == ["fc1.weight", "n"]
    assert np.array_equal(found["fc1.weight"], arrays()["fc1.weight"])
    assert os.listdir(tmp_path) == [path.name]


@pytest.mark.parametrize("broken", ["the folder", "the disk"])
def test_failed_write_keeps_the_old_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, broken: str
) -> None:
    path = tmp_path / "weights.safetensors"
    path.write_bytes(b"of before")
    if broken == "the folder":
        target = tmp_path / "none" / "weights.safetensors"
    else:
        target = path

        def full(*args: object) -> None:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

        monkeypatch.setattr(os, "replace", full)
    with pytest.raises(ResourceError, match=r"cannot be written: (there is no|No space)"):
        write_weights(target, arrays())
    assert path.read_bytes() == b"of before"
    assert os.listdir(tmp_path) == [path.name]


@pytest.mark.parametrize("suffix", [".safetensors", ".npz", ".pt", ".pth"])
def test_the_suffix_decides_the_format(tmp_path: Path, suffix: str) -> None:
    path = tmp_path / f"w{suffix}"
    write_weights(path, arrays())
    read: dict[str, Any] = {
        ".safetensors": safetensors.numpy.load_file,
        ".npz": np.load,
        ".pt": torch.load,
        ".pth": torch.load,
    }
    found = read[suffix](path)
    assert sorted(found) == sorted(arrays())
    assert all(np.array_equal(np.asarray(found[name]), arrays()[name]) for name in arrays())
    with pytest.raises(UsageError, match="decides the format"):
        write_weights(tmp_path / "w.bin", arrays())


async def test_commit_waits_for_a_host_that_loads_for_minutes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ready = LoadedVNodes.ready

    async def slowly(self: LoadedVNodes) -> Any:
        if self.hosted is None:
            await asyncio.sleep(3 * SNAPSHOT_S)  # virtual time
        return await ready(self)

    monkeypatch.setattr(LoadedVNodes, "ready", slowly)
    monkeypatch.setattr(commits, "STORE_TIMEOUT_S", 10 * SNAPSHOT_S)  # as for large states
    async with MemorySwarm(tmp_path, "a") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        weights = await fetch_weights(session, network, await session.snapshot(network))
        assert model_digest(weights) == plain(0)[0]


async def test_command_outlasts_its_timeout_while_weights_move(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        swarm["a"].machine.limit_bandwidth(CHUNK_BYTES / 10, CHUNK_BYTES)
        weights, began = bytes(20 * CHUNK_BYTES), swarm.loop.time()
        upload = swarm["a"].blobs.store(weights, "0" * 32, [swarm["b"].peer_id], "")
        assert len((await with_timeout(upload, 60)).holders) == 2
        assert swarm.loop.time() - began > 180
        with pytest.raises(UnreachableError, match="no answer within 60 s"):
            await with_timeout(asyncio.Event().wait(), 60)
