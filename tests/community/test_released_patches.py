"""A release reaches trusted nodes, members and a new trusted node as patches of its base."""

from __future__ import annotations

import asyncio
import random
import zlib
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from community_club import Club, founded
from patchable_model import model as model
from released_models import TOKENS

from p2pnet import AsyncNetwork
from p2pnet.community.releases import releases
from p2pnet.errors import MalformedError, RefusedError
from p2pnet.graph.adapters import adapters_of
from p2pnet.graph.compiler import JSON_BYTES_MAX
from p2pnet.language.export import frozen_network
from p2pnet.language.export.lora_merge import apply_patch
from p2pnet.storage import transfers
from p2pnet.v1.stored_pb2 import MergePatch

pytestmark = [pytest.mark.runs_on("virtual asyncio"), pytest.mark.more]


@pytest.fixture
def transferred(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The sizes of the chunks of blobs that any node or client has received."""
    sizes, append = [], transfers.append

    async def counted(file: Any, data: bytes) -> None:
        sizes.append(len(data))
        await append(file, data)

    monkeypatch.setattr(transfers, "append", counted)
    return sizes


async def train(base: AsyncNetwork, week: int) -> AsyncNetwork:
    adapter = await base.adapter(2, lr=0.001 * week, rounds=1, name=f"week{week}")
    await adapter.train((TOKENS[:8], TOKENS[:8]), batch_size=8)
    return adapter


async def states_of(club: Club, name: str) -> list[Any]:
    log = await club.swarm.log_of((await club.founder.network(name)).info.network_id)
    return list(log.genesis.states.values())


async def prefetch(club: Club, member: str, name: str) -> None:
    node, network = club.swarm[member], await club.founder.network(name)
    await node.run(node.blobs.prefetch(await states_of(club, name), network.info.manifest))


async def test_a_release_of_an_int4_base_costs_its_adapter(
    model: Path, tmp_path: Path, transferred: list[int]
) -> None:
    async with founded(tmp_path, "ab") as club:
        base = await club.founder.import_model(model, name="lm", weights="int4")
        await prefetch(club, "x", "lm")
        adapters = adapters_of(await (await train(base, 1)).graph())
        with (
            mock.patch.object(
                frozen_network, "merged_state", wraps=frozen_network.merged_state
            ) as merge,
            mock.patch.object(releases, "check_states") as read_again,
        ):
            await club.founder.propose(release="latest", of="week1", compare=False)
            await releases.check_proposed(club.bob.session, club.swarm.community.release)
        read_again.assert_not_called()
        changed = {call.args[1] for call in merge.call_args_list}
        assert merge.call_count == 2 * len(changed) + 1, "each merges once, and one for a key"

        transferred.clear()
        await prefetch(club, "x", "club")
        assert sum(transferred) < 1.5 * sum(node.param_bytes for node in adapters.values())
        assert [club.swarm[name].store.delta_count() for name in "abx"] == [len(changed)] * 3
        await club.bob.verify_release()

        store = club.swarm["x"].store
        for file in sorted(store.path.glob("*.delta")):
            delta = store.delta_of(file.name[:64])
            check_damaged_patches(store.get(delta.base), delta.patch)


def check_damaged_patches(base: bytes, patch: bytes) -> None:
    """They give another state, or MalformedError."""
    kept, rng = MergePatch.FromString(patch), random.Random(0)
    for wrong in (
        MergePatch(graph=zlib.compress(bytes(2 * JSON_BYTES_MAX))),
        MergePatch(graph=kept.graph, vnode="unknown"),
        MergePatch(graph=kept.graph, vnode=kept.vnode, adapter=base),
    ):
        with pytest.raises(MalformedError):
            apply_patch(base, wrong.SerializeToString())
    for _ in range(30):
        at = rng.randrange(min(len(patch), len(kept.graph) + 1000))
        for damaged in (patch[:at], patch[:at] + rng.randbytes(1) + patch[at + 1 :]):
            with suppress(MalformedError):
                apply_patch(base, damaged)


@pytest.mark.parametrize(
    ("export", "weeks"), [("owner", 2), pytest.param("anyone", 20, marks=pytest.mark.release)]
)
async def test_a_handover_moves_the_base_once(
    model: Path, tmp_path: Path, transferred: list[int], export: str, weeks: int
) -> None:
    async with founded(tmp_path, "a", access={"train": "owner", "export": export}) as club:
        await club.network.cancel()
        base = await club.founder.import_model(model, name="lm", weights="bfloat16")
        for week in range(1, weeks + 1):
            adapters = adapters_of(await (await train(base, week)).graph())
            await club.founder.propose(release="latest", of=f"week{week}", compare=False)
        model_bytes = sum(ref.size_bytes for ref in await states_of(club, "lm"))
        adapter_bytes = sum(node.param_bytes for node in adapters.values())

        transferred.clear()
        await club.replace(add="x", remove="a")
        await asyncio.sleep(60)
        # All passes through the governor. An adapter moves as patch, commit and copy for export.
        assert sum(transferred) / 2 < 1.5 * model_bytes + weeks * 4 * adapter_bytes
        assert club.swarm["x"].store.delta_count() == weeks * len(adapters)
        await club.kill("a")
        await club.founder.propose(release="v1", compare=False)
        await club.founder.verify_release()
        if export == "owner":
            for ref in await states_of(club, "club"):
                with pytest.raises(RefusedError, match="may have its weights"):
                    await club.bob.session.fetch(ref, "")
