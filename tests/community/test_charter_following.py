"""A node that pins a charter follows changes of governors, and keeps its history across outages."""

from __future__ import annotations

import random
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import trio
from full_shutdown import FullShutdown
from governors import DAY_MS, START_MS, initial_charter, key_of
from memory_wire import keypair_of

from p2pnet.community.charters.charter_actions import Governed
from p2pnet.community.policies import service_policy as shell
from p2pnet.community.policies.service_file import Pin
from p2pnet.community.policies.service_policy import ServiceFollower, publish_list
from p2pnet.errors import UsageError
from p2pnet.node import list_store_shell
from p2pnet.node.control import Control
from p2pnet.node.event_bus import EventBus
from p2pnet.node.list_store_shell import NodeDht
from p2pnet.records.charter import Changes
from p2pnet.records.keyspace import service_key
from p2pnet.records.proposals import board_id, open_list_or_proposal
from p2pnet.v1.control_pb2 import GetRecordsRequest

pytestmark = pytest.mark.runs_on("virtual trio")

ONE, TWO = "1" * 32, "2" * 32
CHARTER = initial_charter(
    ("ann", "bob", "cleo"), 2, START_MS - DAY_MS, changes=Changes(networks=(ONE,))
)
ID = open_list_or_proposal(CHARTER).service_id


@pytest.fixture(autouse=True)
def files_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Runs file I/O inline, because the virtual clock does not wait for threads."""

    async def run_sync(sync_fn: Callable[..., Any], *args: Any) -> Any:
        return sync_fn(*args)

    monkeypatch.setattr(trio.to_thread, "run_sync", run_sync)


def policy_of(dht: NodeDht, pin: Pin) -> ServiceFollower:
    """Returns the policy of a node with this pin."""
    return ServiceFollower(pin, dht, EventBus(), rng=random.Random(0))


async def decide(night: FullShutdown, dht: NodeDht, changes: Changes, *names: str) -> None:
    """The first governor proposes and the others sign, all through the DHT."""
    for number, name in enumerate(names):
        if not name:  # already proposed elsewhere
            continue
        seen, key = Governed(dht.lists.known, ID), keypair_of(name)
        if number:
            signed = seen.sign(seen.proposals[0].signed, key, night.wall_ms())
        else:
            signed = seen.propose(key, changes, night.wall_ms())
        await publish_list(dht, signed)


@pytest.mark.parametrize("is_decided", [False, True])
async def test_the_earlier_of_two_lists_arrives_second_at_one_node(
    tmp_path: Path, is_decided: bool
) -> None:
    night = FullShutdown(tmp_path)
    async with night.on(0, 1, 2) as dhts:
        await trio.sleep(1)  # until the routing tables are filled
        await publish_list(dhts[0], CHARTER)
        seen, now_ms = Governed(dhts[0].lists.known, ID), night.wall_ms()
        earlier, later = (
            seen.propose(keypair_of("ann"), changes, now_ms + delay_ms)
            for changes, delay_ms in ((Changes(drop=(ONE,)), 0), (Changes(networks=(TWO,)), 1))
        )
        if is_decided:
            earlier, later = (
                seen.sign(each, keypair_of("bob"), now_ms) for each in (earlier, later)
            )
        await publish_list(dhts[0], later)
        if is_decided:
            with pytest.raises(UsageError, match="has overtaken this one"):
                await publish_list(dhts[0], earlier)
        else:
            await publish_list(dhts[0], earlier)
        found = await dhts[2].get(service_key(ID if is_decided else board_id(ID)))
        wanted = {later.payload} if is_decided else {earlier.payload, later.payload}
        assert {record.content.payload for record in found} == wanted


async def test_a_decision_that_a_client_has_read_is_in_force_on_its_node(tmp_path: Path) -> None:
    night = FullShutdown(tmp_path)
    async with night.on(0, 1, 2) as dhts:
        await trio.sleep(1)  # until the routing tables are filled
        await publish_list(dhts[0], CHARTER)
        follower = policy_of(dhts[2], Pin(ID))
        await follower.look_up()
        await decide(night, dhts[0], Changes(networks=(TWO,)), "ann", "bob")
        assert "does not list" in follower.policy().why_unlisted(TWO, b"")
        control = Mock(node=Mock(policy_source=follower, dht=dhts[2], discovery=dhts[2]))
        control._get_all = partial(Control._get_all, control)

        await Control._get_records(control, GetRecordsRequest(keys=[service_key(ID)]), Mock())

        assert follower.policy().why_unlisted(TWO, b"") == ""
        assert follower.follow_hints(0), "what goes with the decision is still looked up"
        assert not follower.follow_hints(0), "but only once"


async def test_a_follower_continues_with_new_governors(tmp_path: Path) -> None:
    night = FullShutdown(tmp_path)
    async with night.on(0, 1, 2) as dhts:
        await publish_list(dhts[0], CHARTER)
        follower = policy_of(dhts[2], Pin(ID))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(follower.run)
            await trio.sleep(2 * shell.LIST_REFRESH_S)
            assert follower.policy().why_unlisted(ONE, b"") == ""
            change = Changes(add=key_of("dora"), remove=key_of("ann"), networks=(TWO,))
            await decide(night, dhts[0], change, "bob", "cleo")
            await decide(night, dhts[0], Changes(drop=(ONE,)), "dora", "bob")
            await trio.sleep(2 * shell.LIST_REFRESH_S)
            assert follower.policy().why_unlisted(TWO, b"") == ""
            assert "does not list" in follower.policy().why_unlisted(ONE, b"")
            described = follower.describe()
            assert described is not None
            assert described["id"] == ID, "as it was pinned"
            nursery.cancel_scope.cancel()
    async with night.on(2, 3) as (known, new):
        assert policy_of(known, Pin(ID)).policy().why_unlisted(TWO, b"") == "", (
            "at once, from its disk"
        )
        late = policy_of(new, Pin(ID))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(late.run)
            await trio.sleep(3 * list_store_shell.CHECK_S)
            assert late.policy().why_unlisted(TWO, b"") == ""
            last = new.lists.known.newest(ID).service
            assert last is not None
            assert len(new.lists.known.history(last)) == 3, "all of them, from the others"
            nursery.cancel_scope.cancel()


async def test_a_node_keeps_running_after_its_proposal_is_decided(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # as if other nodes held the remaining copies
    monkeypatch.setattr(list_store_shell, "LIST_REPLICAS_MIN", 0)
    monkeypatch.setattr(list_store_shell, "PUBLISHED_TTL_S", 600)
    night = FullShutdown(tmp_path)
    async with night.on(0, 1) as dhts:
        await publish_list(dhts[0], CHARTER)
        await decide(night, dhts[0], Changes(threshold=1), "ann")
        await trio.sleep(1)
        await decide(night, dhts[0], Changes(networks=(TWO,)), "ann")
        await dhts[1].get(service_key(board_id(ID)))
        await dhts[1].get(service_key(ID))
        await decide(night, dhts[1], Changes(), "", "bob")
        await dhts[0].get(service_key(ID))
        await trio.sleep(1000)  # its record has to be renewed meanwhile
        seen = Governed(dhts[0].lists.known, ID)
        assert seen.in_force[0].networks == (ONE, TWO)
        assert len(seen.proposals) == 1


async def test_a_proposal_waits_for_offline_governors_until_it_expires(tmp_path: Path) -> None:
    night = FullShutdown(tmp_path)
    async with night.on(0, 1) as dhts:
        await publish_list(dhts[0], CHARTER)
        await decide(night, dhts[0], Changes(networks=(TWO,)), "ann")
        follower = policy_of(dhts[1], Pin(ID))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(follower.run)
            await trio.sleep(2 * shell.LIST_REFRESH_S)
            nursery.cancel_scope.cancel()
    async with night.on(1) as (follower_alone,):  # the proposer is offline
        seen = Governed(follower_alone.lists.known, ID)
        signed = seen.sign(seen.proposals[0].signed, keypair_of("bob"), night.wall_ms())
        decided = await publish_list(follower_alone, signed)
        assert decided.networks == (ONE, TWO)
        await decide(night, follower_alone, Changes(networks=("3" * 32,)), "ann")
    night.away_s += 30 * 86_400
    async with night.on(1) as (follower_alone,):
        await trio.sleep(10)
        assert Governed(follower_alone.lists.known, ID).proposals == ()
