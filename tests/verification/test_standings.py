"""The table of standings: one per IP group, penalties that last, and replicas that converge."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from memory_swarm import MemorySwarm

from p2pnet.errors import MalformedError
from p2pnet.log.verdicts import QUARANTINE_MS
from p2pnet.v1.log_pb2 import Verdict
from p2pnet.v1.orchestrator_pb2 import Standing
from p2pnet.verification import standings
from p2pnet.verification.standings import HOUR_MS, Standings
from p2pnet.verification.standings_shell import ReplicatedStandings


class Clock:
    ms = 10**12

    def __call__(self) -> int:
        return self.ms


def test_a_group_has_one_standing() -> None:
    table = Standings(Clock())
    table.grant("ann", "home")
    assert table.has_standing("ann")
    assert not table.has_standing("ann", "office")
    table.grant("bob", "home")
    assert (table.has_standing("ann"), table.holder("home")) == (False, "bob")


def test_quarantine_follows_both_key_and_group_until_it_ends() -> None:
    table = Standings(clock := Clock())
    table.grant("ann", "office")
    table.quarantine("ann", "home")
    table.put_on_probation("ann", "home")  # a weaker penalty changes nothing
    clock.ms += QUARANTINE_MS - 1
    table.grant("bob", "home"), table.grant("ann", "cafe")
    assert not table.has_standing("ann")
    assert not table.has_standing("bob")
    clock.ms += 1
    table.grant("bob", "home")
    assert table.has_standing("bob", "home")


def test_probations_grow_although_keys_change_and_standing_is_regained() -> None:
    table, hours = Standings(clock := Clock()), []
    for number in range(5):
        table.grant(f"key {number}", "home")
        table.put_on_probation(f"key {number}", "home")
        (penalty,) = table.entries()
        hours.append((penalty.until_ms - clock.ms) // HOUR_MS)
        clock.ms = penalty.until_ms
    assert hours == [1, 8, 64, 512, 720]
    clock.ms += QUARANTINE_MS + 1
    table.put_on_probation("ann", "home")
    assert table.entries()[0].until_ms == clock.ms + HOUR_MS


def test_a_strike_is_forgiven_at_most_every_three_days() -> None:
    table = Standings(clock := Clock())
    for _ in range(2):
        table.put_on_probation("ann", "home")
        clock.ms = table.entries()[0].until_ms
    table.grant("ann", "home")
    assert not table.forgive("ann", "home")
    clock.ms += standings.FORGIVEN_EVERY_MS
    assert [table.forgive(peer, "home") for peer in ("bob", "ann", "ann")] == [False, True, False]
    assert table.has_standing("ann", "home")
    table.put_on_probation("ann", "home")
    assert table.seconds_left(table.entries()[0]) == 8 * 3600


def test_a_later_grant_elsewhere_does_not_undo_a_penalty_but_a_lifting_does() -> None:
    one, other = Standings(clock := Clock()), Standings(clock)
    one.quarantine("ann", "home")
    clock.ms += 1000
    other.grant("bob", "home")
    one.merge(other.entries()), other.merge(one.entries())
    assert one.digest() == other.digest()
    assert not other.has_standing("bob")
    assert other.lift("ann")
    assert not other.lift("ann")
    other.merge(one.entries()), one.merge(other.entries())
    assert one.quarantines() == other.quarantines() == []


def test_a_verdict_restores_a_quarantine_unless_it_was_lifted() -> None:
    one, other = Standings(clock := Clock()), Standings(clock)
    verdicts = [Verdict(host="ann", ip_group="home", version=one.quarantine("ann", "home"))]
    other.restore([Verdict(host="of a pipeline"), *verdicts])
    assert other.bars("bob", "home")
    other.merge(one.entries()), one.restore(verdicts)
    assert one.digest() == other.digest()
    one.lift("ann"), one.restore(verdicts)
    assert not one.bars("ann")


def test_only_a_lifted_quarantine_gets_a_lift_and_only_one() -> None:
    table, fresh = Standings(clock := Clock()), Standings(clock)
    verdicts = [
        Verdict(host=peer, ip_group=group, version=table.quarantine(peer, group))
        for peer, group in (("ann", "home"), ("bob", "office"), ("cy", "office"))
    ]
    assert table.lifts(verdicts) == fresh.lifts(verdicts) == []
    table.lift("ann")
    verdicts += table.lifts(verdicts)
    assert (len(verdicts), table.lifts(verdicts)) == (4, [])
    fresh.restore(verdicts)
    assert (fresh.bars("ann", "home"), fresh.bars("bob", "office")) == (False, True)
    clock.ms += 2 * QUARANTINE_MS
    table.grant("dee", "office")
    assert table.lifts(verdicts) == []


def test_newcomers_do_not_push_out_penalties(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(standings, "GROUPS_MAX", 3)
    table = Standings(clock := Clock())
    table.quarantine("ann", "home")
    for number in range(9):
        clock.ms += 1
        table.grant(f"key {number}", f"group {number}")
    assert [entry.peer_id for entry in table.entries()] == ["key 7", "key 8", "ann"]


def test_invalid_entries_change_nothing() -> None:
    table = Standings(Clock())
    with pytest.raises(MalformedError):
        table.merge([Standing(ip_group="home"), Standing(ip_group="x", version=2**63)])
    assert table.entries() == []


@pytest.mark.runs_on("virtual asyncio")
async def test_the_file_survives_a_restart_but_not_another_community(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        swarm.found("a")
        path, node = tmp_path / "standings", swarm["a"]
        before = ReplicatedStandings(node, path)
        before.table.quarantine("ann", "home")
        await before.save()
        assert ReplicatedStandings(node, path).table.entries() == before.table.entries()
        await asyncio.sleep(1)
        node.joined = type(node.joined)("another")  # type: ignore[misc]
        assert ReplicatedStandings(node, path).table.entries() == []
        path.write_bytes(b"damaged")
        assert ReplicatedStandings(node, path).table.entries() == []
        assert "other trusted nodes may restore it" in caplog.text
