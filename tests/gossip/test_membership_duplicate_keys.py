"""Two nodes with one key must each detect the other, without flooding the swarm."""

from __future__ import annotations

import random

import pytest
from gossip_world import keypair

from p2pnet.gossip.gossip_events import Description, DuplicateIdentity, Effect, Request
from p2pnet.gossip.membership import Membership
from p2pnet.gossip.messages import Kinds, write_message
from p2pnet.gossip.statements import MemberRecord, Versions, build_member_record, raw_of

HOUR_S = 3600


def node(number: int) -> Membership:
    """One of the nodes that share a key."""
    where = Description(addrs=(f"/ip4/192.0.2.{number}/tcp/4001",))
    return Membership(
        keypair(1), incarnation=1000 * number, now=0.0, rng=random.Random(number), description=where
    )


def member_record(node: Membership) -> MemberRecord:
    """A node's own member record."""
    (member,) = node.members()
    return member.member_record


def receive(node: Membership, record: MemberRecord, now: float) -> list[Effect]:
    """Delivers a member record through a third member."""
    message = write_message(Kinds.KIND_NEWS, Versions(), member_records=[raw_of(record.signed)])
    return list(node.handle(Request(keypair(2).peer_id, message), now))


@pytest.mark.medium
def test_both_detect_the_duplicate_and_back_off() -> None:
    one, other = node(1), node(2)
    reported: dict[str, int] = {}
    member_records = set()
    for now in range(HOUR_S):
        for here, there in ((one, other), (other, one)):
            for effect in receive(here, member_record(there), float(now)):
                if isinstance(effect, DuplicateIdentity):
                    reported[effect.addrs[0]] = reported.get(effect.addrs[0], 0) + 1
            member_records.add(member_record(here).order)
    assert set(reported) == {"/ip4/192.0.2.1/tcp/4001", "/ip4/192.0.2.2/tcp/4001"}
    assert len(member_records) < 50, "in an hour"


def test_records_of_earlier_runs_are_not_taken_for_a_duplicate() -> None:
    """The clock has been set back since."""
    now = node(1)
    for incarnation in (2000, 3000):
        before = build_member_record(
            keypair(1), incarnation=incarnation, sequence=7, addrs=("/ip4/192.0.2.9/tcp/1",)
        )
        for second in range(100):
            assert not any(
                isinstance(effect, DuplicateIdentity)
                for effect in receive(now, before, float(second))
            )
        assert member_record(now).incarnation == incarnation + 1
