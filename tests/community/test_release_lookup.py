"""A charter's id resolves to its current release, or with @vNUMBER or @STEP to that one."""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from charter_club import Node
from governors import DAY_MS, START_MS, Person, initial_charter
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from memory_wire import keypair_of
from small_network import submit

from p2pnet.client.inference.serving import serve
from p2pnet.client.signed_lists import find, find_all, released
from p2pnet.errors import NotFoundError, UsageError
from p2pnet.node.control import Control
from p2pnet.records.release_numbers import numbered
from p2pnet.v1 import records_pb2

DIGEST, TRAINED = "0" * 64, "f" * 32


def test_charter_resolves_to_its_latest_release_or_that_of_a_step() -> None:
    ann = Person("ann", initial_charter(("ann",), 1))

    def resolve(name: str) -> str:
        found = asyncio.run(released(Node(ann), name))  # type: ignore[arg-type]
        return "" if found is None else found[1].network_id

    assert resolve("digits") == resolve("digits@45") == resolve("a" * 32) == ""
    with pytest.raises(NotFoundError, match="nothing yet: `p2pnet propose --release"):
        resolve(ann.charter_id)
    for day, step in enumerate((30, 45, 40), 1):
        release = records_pb2.Release(
            network_id=f"{step:032}", name=f"digits-{step}", step=step, model_digest=DIGEST,
            of=TRAINED,
        )  # fmt: skip
        ann.proposes(START_MS + day * DAY_MS, release=release)
    ann.proposes(START_MS + 9 * DAY_MS, threshold=1, access={"train": "owner"})
    assert resolve(ann.charter_id) == f"{40:032}"
    assert resolve(f"{ann.charter_id}@30") == f"{30:032}"
    with pytest.raises(NotFoundError, match="no step 31, but step 30, 45, 40"):
        resolve(f"{ann.charter_id}@31")


@pytest.mark.runs_on("virtual asyncio")
async def test_serving_a_charter_switches_to_its_next_release(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with MemorySwarm(tmp_path, "abcdefgh") as swarm:
        session = MemorySession(swarm)
        first, second = [
            await submit(session, swarm["a"].peer_id, name=name) for name in ("small-1", "small-2")
        ]
        by_charter = AsyncMock(return_value=first)
        monkeypatch.setattr(session, "find", by_charter)
        async with aclosing(serve(session, replace(first, charter="c" * 32), 1)) as states:
            async with asyncio.timeout(120):
                (peer,) = (await anext(states)).peers
                assert swarm.nodes[peer].host.serving == (first.network_id,)
                by_charter.return_value = replace(second, charter="c" * 32)
                state = await anext(states)
                assert state.network == "small-2"
                assert swarm.nodes[state.peers[0]].host.serving == (second.network_id,)


def release_of(name: str, step: int, network: str = "") -> records_pb2.Release:
    return records_pb2.Release(
        network_id=(network or name[-1]) * 32, name=f"{name}-{step}", step=step, of=TRAINED,
        model_digest=name[-1] * 64, content=name[-1].encode() * 32,
    )  # fmt: skip


def test_numbers_outlast_equal_steps_rollbacks_moves_and_new_governors() -> None:
    ann = Person("ann", initial_charter(("ann",), 1))
    decisions = [
        {"release": release_of("w1", 9)},
        {"release": release_of("w2", 9)},
        {"access": {"train": "owner"}},
        {"release": release_of("w3", 5)},
        {"release": release_of("w2", 9, network="e")},  # a rollback, on other trusted nodes
        {"add": (keypair_of("bob").public_key,)},
    ]
    for day, changes in enumerate(decisions, 1):
        ann.proposes(START_MS + day * DAY_MS, **changes)

    def resolve(wanted: str) -> tuple[str, str]:
        _, release, name = asyncio.run(released(Node(ann), ann.charter_id + wanted))  # type: ignore[arg-type,misc]
        return release.name, name.removeprefix(ann.charter_id)

    assert [resolve(f"@v{number}")[0] for number in (1, 2, 3)] == ["w1-9", "w2-9", "w3-5"]
    assert (resolve(""), resolve("@5")) == (("w2-9", ""), ("w3-5", "@v3"))
    with pytest.raises(UsageError, match=r"of step 9: use club@v1 \(w1-9\) or club@v2 \(w2-9"):
        resolve("@9")
    with pytest.raises(NotFoundError, match="no release v4, since its newest is v3"):
        resolve("@v4")
    for wrong in ("@", "@v0", "@v01", "@latest", "@v1@9"):
        with pytest.raises(UsageError, match="does not name one release"):
            resolve(wrong)

    versions = ann.lists.history(ann.lists.newest(ann.charter_id).in_force[0])
    assert [each.is_current for each in numbered(versions)] == [False, True, False]
    with pytest.raises(NotFoundError, match="no online peer has all decisions"):
        numbered(versions[:-2])  # counting these would call w2-9 the first


@pytest.mark.runs_on("asyncio")
async def test_history_that_the_node_has_is_read_in_one_call() -> None:
    ann = Person("ann", initial_charter(("ann",), 1))
    for day in range(1, 21):
        ann.proposes(START_MS + day * DAY_MS, access={"train": "owner" if day % 2 else "anyone"})
    lists = await find(Node(ann), ann.charter_id)  # type: ignore[arg-type]
    last = lists.newest(ann.charter_id).service
    assert last is not None
    control, connection = Mock(), Mock()
    control.node.dht.lists.known = ann.lists
    connection.ask_node.side_effect = lambda asked: Control._get_records(control, asked, Mock())

    versions = await find_all(connection, lists, last)

    assert len(versions) == 21
    assert [each.payload for each in versions] == [each.payload for each in ann.lists.history(last)]
    assert connection.ask_node.call_count == 1
