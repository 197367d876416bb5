"""Who gets a seat of an invitation, and for how long. R35 tests concurrent claims."""

from __future__ import annotations

import asyncio
from pathlib import Path
from unittest import mock

import pytest
from communities import amended
from invited_machines import OWNER, claim, invite, isolate, revoke
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from memory_wire import keypair_of

from p2pnet.base.versioned_files import seal
from p2pnet.community.membership import invitations
from p2pnet.errors import NotFoundError, RefusedError, UsageError
from p2pnet.node.community.seats_shell import EXCHANGE_EVERY_S
from p2pnet.records.community import Community
from p2pnet.records.invitations import sign_proof
from p2pnet.v1.invitations_pb2 import ClaimSeatRequest, InvitationsRequest

pytestmark = pytest.mark.runs_on("virtual asyncio")


async def test_only_the_majority_of_a_partition_hands_out_seats(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        swarm.found("abc")
        secret = await invite(swarm, 1)
        await asyncio.sleep(1)
        isolate(swarm, "a")
        assert await claim(swarm, secret, "pc1", "a") == "UNDECIDED"
        assert await claim(swarm, secret, "pc2") == "SEATED"
        isolate(swarm, "b")
        assert await claim(swarm, secret, "pc1", "a") == "FULL"


async def test_new_trusted_nodes_do_not_hand_out_a_seat_again(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        swarm.found("a")
        secret, spare = await invite(swarm, 1), await invite(swarm, 1, "spare")
        added = swarm["b"].peer_id, swarm["c"].peer_id
        swarm.adopt(amended(swarm.community, OWNER, trust=added))
        await asyncio.sleep(EXCHANGE_EVERY_S + 1)
        isolate(swarm, "a")
        assert await claim(swarm, secret, "pc1", "a") == "SEATED"
        assert await claim(swarm, secret, "pc2", "b") == "UNDECIDED"
        isolate(swarm, "")
        await asyncio.sleep(EXCHANGE_EVERY_S + 1)
        swarm.adopt(amended(swarm.community, OWNER, distrust=(swarm["a"].peer_id,)))
        assert await claim(swarm, secret, "pc1") == "SEATED"
        assert await claim(swarm, spare, "pc2") == "CLOSED"


async def test_a_seat_outlasts_expiry_and_restarts_but_not_revocation(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        swarm.found("abc")
        secret = await invite(swarm, 2, valid_s=10)
        assert await claim(swarm, secret, "pc1") == "SEATED"
        await asyncio.sleep(10)
        for node in swarm.nodes.values():
            node.machine.restart()
        assert [await claim(swarm, secret, pc) for pc in ("pc1", "pc2")] == ["SEATED", "EXPIRED"]
        swarm.kill(swarm["c"].peer_id)
        assert [await revoke(swarm), await revoke(swarm)] == [True, False]
        await asyncio.sleep(5)
        swarm.restart(swarm["c"].peer_id)
        await asyncio.sleep(EXCHANGE_EVERY_S + 1)
        assert {await claim(swarm, secret, "pc1", at) for at in "abc"} == {"REVOKED"}
        assert await claim(swarm, await invite(swarm, 1), "pc1") == "SEATED"


async def test_a_machine_takes_one_seat_and_only_with_the_secret(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "a") as swarm:
        swarm.found("a")
        first, second = await invite(swarm, 2), await invite(swarm, 1, "other")
        for secret in (first, first, second):
            assert await claim(swarm, secret, "pc1") == "SEATED"
        assert await claim(swarm, "0" * 32, "pc2") == "UNKNOWN"
        copied = ClaimSeatRequest(proof=sign_proof(first, keypair_of("pc1").peer_id))
        with pytest.raises(RefusedError, match="belongs to another machine"):
            await swarm.ask("a", copied, by="pc2")
        rows = await invitations.list_all(MemorySession(swarm, "owner"), OWNER)
        assert [len(row["machines"]) for row in rows] == [1, 0]


async def test_invitations_end_with_their_governors_office(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "a") as swarm:
        swarm.found("a")
        secret = await invite(swarm, 2)
        assert await claim(swarm, secret, "pc1") == "SEATED"
        with mock.patch.object(Community, "governors", (keypair_of("ann").peer_id,)):
            assert {await claim(swarm, secret, pc) for pc in ("pc1", "pc2")} == {"REVOKED"}


async def test_what_is_refused(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        swarm.found("ab")
        await invite(swarm, 1)
        with pytest.raises(UsageError, match="only the governors"):
            await invitations.create(MemorySession(swarm, "ann"), keypair_of("ann"), 5)
        table = (await swarm.ask("a", InvitationsRequest(), by="owner")).table
        reply = await swarm.ask("a", InvitationsRequest(merge=table), by="owner")
        assert "only trusted nodes" in reply.refusal.detail
        with pytest.raises(UsageError, match="choose another --name"):
            await invite(swarm, 1)
        with pytest.raises(UsageError, match="1 to 1000 machines"):
            await invite(swarm, -1)
        with pytest.raises(UsageError, match="a second to a year"):
            await invite(swarm, 1, valid_s=0)
        with pytest.raises(NotFoundError, match="community invitations"):
            await revoke(swarm, "class")
        isolate(swarm, "a")
        with pytest.raises(RefusedError, match="more than half of the trusted nodes"):
            await invite(swarm, 1, "class")


async def test_a_damaged_file_is_kept_and_restored_but_a_newer_one_stays(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        swarm.found("abc")
        await claim(swarm, await invite(swarm, 1), "pc1")
        await asyncio.sleep(1)
        intact, damaged, newer = (swarm[name].directory / "invitations" for name in "abc")
        damaged.write_bytes(b"noise")
        newer.write_bytes(seal(b"invt", 2, b""))
        for name in "bc":
            swarm[name].machine.restart()
        await asyncio.sleep(EXCHANGE_EVERY_S + 1)
        assert "repeat all invitations and bans" in caplog.text
        assert damaged.with_suffix(".damaged").read_bytes() == b"noise"
        assert damaged.read_bytes() == intact.read_bytes()
        assert newer.read_bytes() == seal(b"invt", 2, b"")
