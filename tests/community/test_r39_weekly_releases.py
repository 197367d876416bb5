"""R39: weekly releases of an int4 base cost their adapters, and members can always answer.

Each week has one fault. As written there are twenty releases; the short form has six, and each
fault once. `tests/cluster/releases/test_weekly_releases.py` has three weeks on real nodes.
"""

from __future__ import annotations

import asyncio
import io
import math
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from job_swarm import FedSwarm
from patchable_model import model  # noqa: F401
from released_models import large_models  # noqa: F401
from scale import SCALE
from weekly_community import FOUNDER, HEIR, MEMBERS, SLEEPER, STEADY, UNPATCHED, WeeklyCommunity

from p2pnet.community.releases import release_deltas
from p2pnet.errors import P2PNetError, ResourceError
from p2pnet.storage import blob_server, patch_merging, retention, volunteer_cache
from p2pnet.storage.retention import UNNAMED_KEPT_S, BlobRetention
from p2pnet.testing.environment.event_loop import running
from p2pnet.testing.nodes.rpc import MessageStream
from p2pnet.v1.vnode_pb2 import BlobChunk

pytestmark = [pytest.mark.runs_on("virtual asyncio", limit_s=36000), pytest.mark.more]

CLEANUP_S = 15.0  # in place of the minutes and hours after which nodes free their disks


@pytest.fixture
def community(
    model: Path,  # noqa: F811
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> Callable[[], Any]:
    monkeypatch.setattr(release_deltas, "RESTORED_KEPT_S", -math.inf)
    monkeypatch.setattr(release_deltas, "SHRINK_EVERY_S", CLEANUP_S)
    monkeypatch.setattr(volunteer_cache, "WEIGHTS_KEPT_S", CLEANUP_S)
    monkeypatch.setattr(retention, "SETTLING_S", CLEANUP_S)
    received, read = Counter[str](), MessageStream.read

    async def counted(stream: Any, **options: Any) -> Any:
        if isinstance(message := await read(stream, **options), BlobChunk):
            received[running().machine.peer_id] += message.ByteSize()
        return message

    monkeypatch.setattr(MessageStream, "read", counted)

    @asynccontextmanager
    async def founded() -> AsyncIterator[WeeklyCommunity]:
        async with FedSwarm(tmp_path, "") as swarm:
            club = WeeklyCommunity(swarm, received)
            await club.begin(model)
            yield club

    return founded


async def ordinary_week(club: WeeklyCommunity) -> None:
    await club.release()
    await club.check_followed(club.running(MEMBERS))
    club.check_traffic(club.running(STEADY + SLEEPER))


async def wrong_patches(club: WeeklyCommunity) -> None:
    """A member gets valid patches, but those of an earlier release."""
    store, fetch = club.swarm[FOUNDER].store, patch_merging.fetch_patch
    stale = dict(store.delta_of(file.name[:64]) for file in sorted(store.path.glob("*.delta")))

    async def fetch_stale(node: Any, offer: Any, *args: Any) -> bytes:
        patch = await fetch(node, offer, *args)
        return stale[offer.base.digest.hex()] if node.name == STEADY else patch

    with mock.patch.object(patch_merging, "fetch_patch", fetch_stale):
        await release_without_patches(club)


async def cut_off_patches(club: WeeklyCommunity) -> None:
    open_blob = blob_server.BlobServer._open

    def open_cut(server: Any, request: Any) -> Any:
        file = open_blob(server, request)
        return io.BytesIO(file.read()[:-100]) if request.patch_of else file

    with mock.patch.object(blob_server.BlobServer, "_open", open_cut):
        await release_without_patches(club)


async def release_without_patches(club: WeeklyCommunity) -> None:
    await club.release()
    await club.check_followed(club.running(MEMBERS))
    assert club.received[club.swarm[STEADY].peer_id] > 2 * club.adapter_bytes, "the fault was felt"


async def full_disk(club: WeeklyCommunity) -> None:
    """Other weights press into a member's full disk, which has no room for the release either."""
    member = club.swarm[STEADY]
    member.store.bytes_max, member.store._free_bytes = member.store.used_bytes(), 0
    await asyncio.sleep(2 * UNNAMED_KEPT_S)
    with suppress(ResourceError):
        await member.run(member.blobs.store(bytes(member.store.bytes_max), "a job", (), ""))
    member.store.bytes_max = member.store.used_bytes()
    await club.release()
    await club.check_followed(club.running(SLEEPER + UNPATCHED))
    await club.check_alone()  # the restart brings its room back
    await club.check_followed(STEADY)


async def killed_while_merging(club: WeeklyCommunity) -> None:
    """It has stored one layer's patch, but not that merged layer."""
    member = club.swarm[STEADY]
    member.store._cache = lambda *_: club.swarm.kill(member.peer_id)
    await club.release()
    await club.check_followed(club.running(SLEEPER + UNPATCHED))
    assert member.dead
    await club.check_alone()
    await club.switch_on(STEADY)
    await club.check_followed(STEADY)
    club.check_traffic(STEADY)


async def roll_back(club: WeeklyCommunity) -> None:
    club.received.clear()
    await club.decide(release="v1", compare=False)
    await club.check_followed(MEMBERS)
    club.check_traffic(STEADY + SLEEPER)


async def add_trusted_node(club: WeeklyCommunity) -> None:
    await club.decide(add_trusted=club.ids(HEIR))
    await club.founder.migrate()
    club.trusted += HEIR
    await club.check_followed(MEMBERS)


async def disk_bytes(club: WeeklyCommunity) -> dict[str, int]:
    await asyncio.sleep(2 * UNNAMED_KEPT_S)
    return {name: club.swarm[name].store.used_bytes() for name in club.trusted + MEMBERS}


FAULTS = killed_while_merging, full_disk, wrong_patches, cut_off_patches


async def test_r39_weekly_releases(community: Any) -> None:
    async with community() as club:
        await ordinary_week(club)
        at_first = await disk_bytes(club)
        for _ in range(3 if SCALE.as_written else 1):
            await club.switch_off(SLEEPER)
            for week in (*FAULTS, *[ordinary_week] * 2 * SCALE.as_written):
                await week(club)
                if SCALE.as_written:
                    await club.check_alone()
            await club.switch_on(SLEEPER)
            await club.check_followed(SLEEPER)
            club.check_traffic(SLEEPER)
        await roll_back(club)
        await add_trusted_node(club)
        await ordinary_week(club)
        await club.check_alone()

        assert club.weeks == (20 if SCALE.as_written else 6)
        for name, size_bytes in (await disk_bytes(club)).items():
            adapters = (size_bytes - at_first.get(name, at_first[FOUNDER])) / club.adapter_bytes
            # A trusted node keeps each week's patch, copy for export and commits with their
            # optimizer state. A member keeps only the weights and updates of its last job.
            assert adapters <= (7 * club.weeks if name in club.trusted else 4)


@pytest.mark.release
async def test_r39_releases_that_build_on_each_other(community: Any) -> None:
    """From the second week on, a disk has the imported model and the last two releases."""
    async with community() as club:
        await ordinary_week(club)
        sizes = []
        for _ in range(4):
            await club.release(start="club")
            await club.check_followed(MEMBERS)
            club.check_traffic(STEADY)
            sizes.append(await disk_bytes(club))
        for name, size_bytes in sizes[-1].items():
            assert size_bytes - sizes[0][name] <= 3 * 7 * club.adapter_bytes, sizes
        await club.check_alone()


async def test_mutant_without_patches_sends_whole_models(community: Any) -> None:
    async with community() as club:
        with (
            mock.patch.object(blob_server, "_describe_delta", return_value=None),
            pytest.raises(AssertionError, match="more than the patches"),
        ):
            await ordinary_week(club)


async def test_mutant_that_evicts_the_held_release_cannot_answer(community: Any) -> None:
    async with community() as club:
        await ordinary_week(club)
        with (
            mock.patch.object(BlobRetention, "_is_pinned", return_value=False),
            pytest.raises(P2PNetError, match="a state is lost"),
        ):
            await full_disk(club)
