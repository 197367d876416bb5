"""One proposal makes a public community private, and gives its present members seats."""

from __future__ import annotations

import asyncio
from pathlib import Path
from unittest import mock

import pytest
from communities import GOVERNOR, amended, new_community
from community_club import Club, founded
from invited_machines import OWNER, ban, claim, invite, revoke
from memory_wire import keypair_of

from p2pnet.base.clock import wall_ms
from p2pnet.community.charters.charter_actions import why_not_successor
from p2pnet.community.charters.charter_text import proposal_text
from p2pnet.community.membership import present_members
from p2pnet.errors import RefusedError, UnreachableError, UsageError
from p2pnet.node.community.seats_shell import EXCHANGE_EVERY_S
from p2pnet.records import seats
from p2pnet.records.charter import NO_CHANGES, next_manifest
from p2pnet.records.service import open_draft
from p2pnet.v1.records_pb2 import SignedService

pytestmark = pytest.mark.runs_on("virtual asyncio")


def seated(club: Club, at: str = "a") -> str:
    """The volunteers that a trusted node admits."""
    return "".join(n for n in "xyz" if club.swarm[at].seats.has_seat(club.swarm[n].peer_id))


async def test_members_get_seats_that_leave_their_standing_as_it_is(tmp_path: Path) -> None:
    async with founded(tmp_path, "abc") as club:
        swarm = club.swarm
        await ban(swarm, swarm["z"].peer_id)
        await claim(swarm, await invite(swarm, 1), "y")
        await asyncio.sleep(1)
        await club.kill("cx")
        row = await club.founder.propose(private=True)
        assert row["changes"] == {"private": {"is": False, "would_be": True}}
        assert "make the community private, for good" in " ".join(proposal_text(row))
        assert swarm.community.is_private
        assert seated(club) == seated(club, "b") == "xy"
        listed = {each["name"]: each["machines"] for each in await club.founder.invitations()}
        assert [each["peer_id"] for each in listed["members"]] == club.ids("x")
        assert [bool(swarm["a"].seats.seat_of(swarm[n].peer_id)) for n in "xy"] == [False, True]

        swarm.restart(swarm["c"].peer_id)
        await asyncio.sleep(2 * EXCHANGE_EVERY_S)
        assert seated(club, "c") == "xy"
        swarm.restart(swarm["x"].peer_id)
        assert await claim(swarm, await invite(swarm, 1, "second"), "x") == "SEATED"
        await asyncio.sleep(1)
        assert swarm["a"].seats.seat_of(swarm["x"].peer_id)
        with pytest.raises(UsageError, match="changes nothing"):
            await club.founder.propose(private=True)


async def test_seats_come_before_the_decision_and_outlast_their_signer(tmp_path: Path) -> None:
    async with founded(tmp_path, "a") as club:
        await club.founder.propose(add_governors=club.bob.owner().peer_id, threshold=2)
        await club.bob.sign()
        assert (await club.founder.propose(private=True))["stage"] == "open"
        assert (seated(club), club.swarm.community.is_private) == ("xyz", False)
        await revoke(club.swarm, "members")  # as if they had joined since
        assert (await club.bob.sign())["stage"] == "decided"
        assert seated(club) == "xyz"
        without_both = mock.Mock(governors=(), resigned="")
        assert club.swarm["a"].seats.table.has_seat(club.swarm["x"].peer_id, without_both)


async def test_nothing_is_signed_without_most_trusted_nodes(tmp_path: Path) -> None:
    async with founded(tmp_path, "abc") as club:
        await club.kill("bc")
        with pytest.raises(UnreachableError, match="nothing was signed"):
            await club.founder.propose(private=True)
        assert not club.swarm.community.is_private


async def test_the_limits_on_seats(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(seats, "ALL_SEATS_MAX", 2)
    monkeypatch.setattr(present_members, "SEATS_MAX", 1)
    async with founded(tmp_path, "a") as club:
        await invite(club.swarm, 2, valid_s=1)
        with pytest.raises(RefusedError, match="up to 2 machines in all"):
            await invite(club.swarm, 1, "more")
        await asyncio.sleep(1)  # its free seats no longer count
        await club.founder.propose(private=True)
        assert "1 member will get none" in caplog.text
        assert len(seated(club)) == 2
        names = [row["name"] for row in await club.founder.invitations()]
        assert names == ["lab", "members", "members-2"]


async def test_a_governor_cannot_add_such_seats_later(tmp_path: Path) -> None:
    async with founded(tmp_path, "a", private=True) as club:
        community = club.swarm.community
        with pytest.raises(RefusedError, match="private already"):
            await present_members.seat_present_members(
                club.founder.session, OWNER, community, community
            )
        assert not seated(club)


async def test_a_private_community_stays_private() -> None:
    private = amended(new_community([keypair_of("a").peer_id]), private=True)
    assert amended(private, private=False, verifiers=2).is_private
    manifest = next_manifest(
        private.charter.payload, NO_CHANGES, proposer=GOVERNOR.public_key, now_ms=wall_ms()
    )
    manifest.charter.community.is_private = False
    proposal = open_draft(SignedService(payload=manifest.SerializeToString(deterministic=True)))
    assert "private community public" in why_not_successor(private.charter, proposal)
