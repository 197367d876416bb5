"""A release gets its deltas once its logs and states have reached a trusted node, in any order."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
from charter_club import STEP, founded
from released_models import model, trained  # noqa: F401

from p2pnet.community.releases import release_deltas
from p2pnet.community.releases.release_deltas import SHRINK_EVERY_S, ReleaseDeltaRole
from p2pnet.graph.adapters import adapters_of
from p2pnet.storage.delta_store import DeltaStore
from p2pnet.v1.records_pb2 import Release

pytestmark = pytest.mark.runs_on("virtual asyncio", limit_s=20 * SHRINK_EVERY_S)


def role_for(release: Release, logs: list[Any], store: DeltaStore) -> ReleaseDeltaRole:
    """The role on a trusted node with these logs and states, whose charter has one release."""
    node, roles = mock.Mock(), mock.Mock()
    node.policy.return_value.trusted = [node.keypair.peer_id]
    node.on_trio = mock.AsyncMock(return_value=[release])
    replica = SimpleNamespace(histories=lambda: logs)
    roles.find.return_value = SimpleNamespace(replica=replica, store=store)
    return ReleaseDeltaRole(node, roles)


@pytest.mark.more
async def test_release_gets_its_deltas_whatever_arrives_last(
    model: Path,  # noqa: F811
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with founded(tmp_path) as club:
        adapter = await trained(club, model)
        await club.decide(release=STEP, of=adapter.name)
        ids = (await club.eve.network(club.charter)).info.network_id, adapter.info.network_id
        made, source = [await club.swarm.log_of(network_id) for network_id in ids]
        adapters = adapters_of(await adapter.graph())
        disks = [node.store for node in club.swarm.nodes.values()]
    blobs = {digest: disk.get(digest) for disk in disks for digest in disk.written_at()}
    release = Release(network_id=ids[0], of=ids[1], step=STEP)
    layer, states = next(iter(adapters)), source.restorable[STEP].states
    refs = made.genesis.states[layer], states[layer], states[adapters[layer].id]
    monkeypatch.setattr(release_deltas, "is_storable", lambda policy, log: False)

    for number, late in enumerate([made, source, *(ref.digest.hex() for ref in refs)]):
        logs = [log for log in (made, source) if log is not late]
        store = DeltaStore(tmp_path / str(number), 1 << 30)
        for digest in blobs.keys() - {late}:
            store.put(blobs[digest])
        role = role_for(release, logs, store)
        role.start()
        await asyncio.sleep(SHRINK_EVERY_S)
        assert len(list(store.path.glob("*.delta"))) < len(adapters)
        if late in blobs:
            store.put(blobs[late])
        else:
            logs.append(late)
        await asyncio.sleep(SHRINK_EVERY_S)
        assert len(list(store.path.glob("*.delta"))) == len(adapters)
        with mock.patch.object(release_deltas, "add_deltas") as again:
            await asyncio.sleep(SHRINK_EVERY_S)
        again.assert_not_called()
        await role.close()
