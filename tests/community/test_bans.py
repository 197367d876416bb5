"""A ban ends a machine's uploads and hides its name, on all trusted nodes, until it is lifted."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from invited_machines import OWNER, ban, claim, invite, revoke
from job_swarm import data
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from memory_wire import keypair_of

from p2pnet.client import datasets
from p2pnet.community.membership import bans
from p2pnet.community.membership.credits import credited_names
from p2pnet.errors import NotFoundError, UsageError
from p2pnet.node.community.exclusions import REPEAT_EVERY_S, save_exclusion
from p2pnet.node.community.seats_shell import EXCHANGE_EVERY_S
from p2pnet.v1.invitations_pb2 import Ban, Exclusion, InvitationsRequest

pytestmark = pytest.mark.runs_on("virtual asyncio")


async def test_uploads_and_name_end_until_the_ban_is_lifted(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "av") as swarm:
        swarm.found("a")
        session, peer = MemorySession(swarm, "v"), swarm["v"].peer_id
        assert [(await ban(swarm, "v"))["changed"] for _ in range(2)] == [True, False]
        listed = await bans.list_all(MemorySession(swarm, "owner"), OWNER)
        assert listed == [{"peer_id": peer, "name": "v"}]
        with pytest.raises(UsageError, match="has banned this machine"):
            await datasets.register(session, keypair_of("v"), "spam", *data(), "")
        assert await credited_names(MemorySession(swarm), [peer]) == {peer: ""}

        assert [(await ban(swarm, "v", lift=True))["changed"] for _ in range(2)] == [True, False]
        await datasets.register(session, keypair_of("v"), "facts", *data(), "")
        assert await credited_names(MemorySession(swarm), [peer]) == {peer: "v"}


async def test_a_restored_backup_gets_bans_and_revocations_again(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "agvwx") as swarm:
        swarm.found("a")
        secret, node, file = await invite(swarm, 3), swarm["a"], tmp_path / "a" / "invitations"
        await ban(swarm, "w")
        backup = file.read_bytes()
        await ban(swarm, "v")
        await ban(swarm, "w", lift=True)
        await revoke(swarm)
        stranger = Exclusion(
            community=swarm.community.community_id, ban=Ban(machine=swarm["x"].peer_id, version=1)
        )
        save_exclusion(tmp_path / "stranger", keypair_of("stranger"), stranger)

        swarm.kill(node.peer_id)
        await asyncio.sleep(REPEAT_EVERY_S)
        file.write_bytes(backup)
        swarm.restart(node.peer_id)
        assert [node.seats.is_banned(swarm[name].peer_id) for name in "vw"] == [False, True]
        for user in ("owner", "stranger"):
            await swarm["g"].run(swarm["g"].seats.repeat_exclusions(tmp_path / user))
        await asyncio.sleep(2 * REPEAT_EVERY_S)
        assert [node.seats.is_banned(swarm[name].peer_id) for name in "vwx"] == [True, False, False]
        assert await claim(swarm, secret, "w") == "REVOKED"


async def test_absent_nodes_learn_of_a_ban_and_of_its_lifting(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abcv") as swarm:
        swarm.found("abc")
        for lift in (False, True, False):
            for name in "cv":
                swarm.kill(swarm[name].peer_id)
            await ban(swarm, "v", lift=lift)
            await asyncio.sleep(5)
            for peer in swarm.nodes:
                swarm.restart(peer)
            await asyncio.sleep(EXCHANGE_EVERY_S + 1)
            for node in swarm.nodes.values():
                assert node.seats.is_banned(swarm["v"].peer_id) != lift, node.name


async def test_a_banned_machines_seat_is_not_refilled(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "av") as swarm:
        swarm.found("a")
        secret = await invite(swarm, 2)
        await claim(swarm, secret, "v")
        assert (await ban(swarm, "v"))["open_invitation"] == "lab"
        outcomes = [await claim(swarm, secret, name) for name in ("v", "second", "third")]
        assert outcomes == ["BANNED", "SEATED", "FULL"]
        await ban(swarm, "v", lift=True)
        assert await claim(swarm, secret, "v") == "SEATED"


async def test_only_governors_ban_and_only_volunteers(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "av") as swarm:
        swarm.found("a")
        with pytest.raises(UsageError, match="--remove-trusted"):
            await ban(swarm, "a")
        with pytest.raises(UsageError, match="--remove-governor"):
            await ban(swarm, OWNER.peer_id)
        with pytest.raises(NotFoundError):
            await ban(swarm, "nobody")
        request = InvitationsRequest(ban=Ban(machine=swarm["v"].peer_id, version=1))
        for caller in ("a", "v"):
            assert (await swarm.ask("a", request, by=caller)).HasField("refusal")
