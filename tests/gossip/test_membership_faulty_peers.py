"""How one membership core handles forgeries, outsiders, other versions and its own limits."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest
from gossip_world import World, keypair
from hypothesis import given
from hypothesis import strategies as st
from scale import examples

from p2pnet.base.core import Tick
from p2pnet.errors import ForgedError, MalformedError, RemoteError
from p2pnet.gossip.gossip_events import (
    Answered,
    Effect,
    MemberChanged,
    Misbehaved,
    PeerConnected,
    PeerDisconnected,
    PeerRefused,
    Reply,
    Request,
    Send,
    State,
    Synced,
    SyncWith,
    Unanswered,
)
from p2pnet.gossip.member_states import MemberStates
from p2pnet.gossip.membership import Membership
from p2pnet.gossip.messages import Kind, Kinds, Message, read_message, write_message
from p2pnet.gossip.statements import (
    MemberRecord,
    OpenAccusation,
    Versions,
    build_accusation,
    build_member_record,
    open_member_record,
    raw_of,
)
from p2pnet.gossip.timings import GossipConfig
from p2pnet.v1 import gossip_pb2

NOW = 50.0
CONFIG = GossipConfig(observers=4, quorum=2)
LATER = NOW + 2.0  # the time to refute is over: 0.4 s * log2(25) = 1.9 s at most, here
KIND_PROBE = Kinds.KIND_PROBE
SAME_ADDR = "/ip4/9.9.9.9/tcp/1"  # public, so that its peers share an IP group


def core(number: int = 1, config: GossipConfig | None = None, **options: object) -> Membership:
    return Membership(
        keypair(number),
        incarnation=100,
        now=NOW,
        rng=random.Random(number),
        config=config or CONFIG,
        **options,  # type: ignore[arg-type]
    )


def member_record(number: int, incarnation: int = 100, **options: object) -> MemberRecord:
    values: dict[str, object] = {"incarnation": incarnation, "sequence": 0, **options}
    return build_member_record(keypair(number), **values)  # type: ignore[arg-type]


def accusation(accuser: int, subject: int, incarnation: int = 100) -> OpenAccusation:
    return build_accusation(
        keypair(accuser), keypair(subject).peer_id, incarnation=incarnation, failed=True
    )


def message(*statements: MemberRecord | OpenAccusation, kind: Kind = Kinds.KIND_NEWS) -> bytes:
    return write_message(
        kind,
        Versions(),
        member_records=[s.raw for s in statements if isinstance(s, MemberRecord)],
        accusations=[s.raw for s in statements if isinstance(s, OpenAccusation)],
    )


def deliver(node: Membership, *statements: MemberRecord | OpenAccusation) -> list[Effect]:
    effects = node.handle(Request(keypair(2).peer_id, message(*statements)), NOW)
    node.check()
    return list(effects)


def reply(effects: list[Effect]) -> Message:
    return next(read_message(e.message) for e in effects if isinstance(e, Reply))


def state(node: Membership, number: int) -> State | None:
    member = node.member(keypair(number).peer_id)
    return member.state if member else None


def acquainted(count: int) -> Membership:
    node = core()
    deliver(node, *(member_record(number) for number in range(2, count + 1)))
    return node


def nearest(node: Membership, count: int, subject: int) -> list[int]:
    """The members in the order in which they follow `subject` on the ring."""
    table = MemberStates(keypair(1).peer_id, GossipConfig(observers=1000))
    for number in range(1, count + 1):
        table.add_member_record(member_record(number), NOW)
    numbers = {keypair(number).peer_id: number for number in range(1, count + 1)}
    return [numbers[p] for p in table.watchers.observers(keypair(subject).peer_id)]


def pass_time(node: Membership) -> list[Effect]:
    """Advances time until the deadline for refuting has passed."""
    effects = list(node.handle(Tick(), LATER))
    node.check(full=True)
    return effects


def convict(node: Membership, subject: int, *accusers: int) -> None:
    deliver(node, *(accusation(accuser, subject) for accuser in accusers))
    pass_time(node)


def test_two_observers_make_a_failure_and_one_does_not() -> None:
    node = acquainted(6)
    deliver(node, accusation(3, 5))
    assert state(node, 5) is State.SUSPECT
    deliver(node, accusation(3, 5))  # repeating it does not help
    pass_time(node)
    assert state(node, 5) is State.SUSPECT
    node.handle(Request(keypair(2).peer_id, message(accusation(4, 5))), LATER)
    assert state(node, 5) is State.SUSPECT
    node.handle(Tick(), LATER + 2)
    assert state(node, 5) is State.FAILED


def test_convicted_member_may_refute_until_its_deadline() -> None:
    node = acquainted(6)
    deliver(node, accusation(3, 5), accusation(4, 5))
    due = node.deadline()
    assert due is not None
    assert due < LATER
    deliver(node, member_record(5, 101))
    assert MemberChanged not in [type(effect) for effect in pass_time(node)]
    assert state(node, 5) is State.ALIVE


def test_member_whose_connection_to_us_broke_fails_without_waiting() -> None:
    node = acquainted(6)
    subject = keypair(5).peer_id
    node.handle(PeerConnected(subject, ""), NOW)
    deliver(node, accusation(3, 5), accusation(4, 5))
    assert state(node, 5) is State.SUSPECT
    effects = node.handle(PeerDisconnected(subject), NOW)
    assert [e.new for e in effects if isinstance(e, MemberChanged)] == [State.FAILED]


def test_restored_or_long_broken_connection_is_no_evidence() -> None:
    for connected_again in (True, False):
        node = acquainted(6)
        subject = keypair(5).peer_id
        node.handle(PeerDisconnected(subject), NOW)
        now = NOW
        if connected_again:
            node.handle(PeerConnected(subject, ""), NOW)
        else:
            now = NOW + CONFIG.broken_s + 1
            node.handle(Tick(), node.deadline() or now)
        for accuser in (3, 4):
            news = Request(keypair(2).peer_id, message(accusation(accuser, 5)))
            node.handle(news, now)
        assert state(node, 5) is State.SUSPECT


def inquiry(node: Membership, subject: int) -> tuple[Send, float]:
    """The probe that a node sends to a convicted member before the deadline, and its time."""
    for _ in range(20):
        now = node.deadline()
        for effect in node.handle(Tick(), now):
            probe = isinstance(effect, Send) and read_message(effect.message).kind == KIND_PROBE
            if probe and isinstance(effect, Send) and effect.peer_id == keypair(subject).peer_id:
                return effect, now
    raise AssertionError("a convict was not asked")


def stranger_to(count: int) -> int:
    """A member that node 1 does not monitor."""
    node = acquainted(count)
    return next(n for n in range(5, count) if 1 not in nearest(node, count, n)[: CONFIG.observers])


def test_convicted_member_is_probed_and_fails_if_it_refuses() -> None:
    node = acquainted(24)
    subject = stranger_to(24)
    near = [n for n in nearest(node, 24, subject) if n != 1]
    deliver(node, accusation(near[0], subject), accusation(near[1], subject))
    send, now = inquiry(node, subject)
    assert len(read_message(send.message).accusations) == 2
    node.handle(Unanswered(send.rpc_id), now + 0.01)
    assert state(node, subject) is State.FAILED


def test_convicted_member_gets_more_time_only_if_it_replies() -> None:
    for answers in (True, False):
        node = acquainted(24)
        subject = stranger_to(24)
        near = [n for n in nearest(node, 24, subject) if n != 1]
        deliver(node, accusation(near[0], subject), accusation(near[1], subject))
        send, now = inquiry(node, subject)
        if answers:
            node.handle(Answered(send.rpc_id, message(kind=Kinds.KIND_PROBE_ACK)), now + 0.1)
        while node.deadline() < LATER + 0.3:
            node.handle(Tick(), node.deadline())
        assert state(node, subject) is (State.SUSPECT if answers else State.FAILED)


def test_refuted_accuser_is_muted() -> None:
    node = acquainted(6)
    deliver(node, accusation(3, 5), accusation(4, 5))
    deliver(node, member_record(5, 101))
    deliver(node, accusation(3, 5, 101), accusation(4, 5, 101))
    assert state(node, 5) is State.ALIVE
    deliver(node, accusation(6, 5, 101))
    assert state(node, 5) is State.SUSPECT


def test_own_stall_extends_the_deadline_for_refuting() -> None:
    node = acquainted(6)
    deliver(node, accusation(3, 5), accusation(4, 5))
    due = node.deadline()
    assert due is not None
    node.handle(Tick(), due + 60)  # we were stopped for a minute
    assert state(node, 5) is State.SUSPECT
    node.handle(Request(keypair(2).peer_id, message(member_record(5, 101))), due + 60)
    assert state(node, 5) is State.ALIVE


def test_higher_incarnation_refutes_and_old_accusations_do_not_apply() -> None:
    node = acquainted(6)
    deliver(node, accusation(3, 5), accusation(4, 5))
    deliver(node, member_record(5, 101))
    assert state(node, 5) is State.ALIVE
    deliver(node, accusation(3, 5, 100), accusation(4, 5, 100))
    assert state(node, 5) is State.ALIVE
    # for an incarnation that it never had
    deliver(node, accusation(3, 5, 999), accusation(4, 5, 999))
    assert state(node, 5) is State.ALIVE


def test_accusations_of_distant_members_are_ignored() -> None:
    count = 24
    node = acquainted(count)
    order = [n for n in nearest(node, count, 5) if n != 1]
    deliver(node, *(accusation(far, 5) for far in order[9:]))
    assert state(node, 5) is State.ALIVE
    convict(node, 5, *order[:2])
    assert state(node, 5) is State.FAILED


def test_accusations_of_non_members_are_ignored() -> None:
    node = acquainted(4)
    deliver(node, *(accusation(stranger, 3) for stranger in range(50, 60)))
    assert state(node, 3) is State.ALIVE


def test_accusers_of_one_ip_group_count_once() -> None:
    node = core()
    deliver(node, *(member_record(number) for number in range(2, 8)))
    for number in (3, 4):
        node.handle(PeerConnected(keypair(number).peer_id, SAME_ADDR), NOW)
    convict(node, 5, 3, 4)
    assert state(node, 5) is State.SUSPECT
    node.handle(Request(keypair(2).peer_id, message(accusation(6, 5))), LATER)
    node.handle(Tick(), LATER + 2)
    assert state(node, 5) is State.FAILED


def test_accusers_of_one_ip_group_do_not_displace_others() -> None:
    node = core()
    deliver(node, *(member_record(number) for number in range(2, 30)))
    near = [n for n in nearest(node, 29, 5) if n != 1][:8]
    for number in near[:6]:
        node.handle(PeerConnected(keypair(number).peer_id, SAME_ADDR), NOW)
    convict(node, 5, *near[:6])
    assert state(node, 5) is State.SUSPECT
    assert len(node._table.accusations(keypair(5).peer_id)) == 1
    node.handle(Request(keypair(2).peer_id, message(accusation(near[6], 5))), LATER)
    node.handle(Tick(), LATER + 2)
    assert state(node, 5) is State.FAILED


def test_accusation_against_us_is_refuted_in_the_reply() -> None:
    node = acquainted(5)
    answer = reply(deliver(node, accusation(3, 1)))
    ours = [open_member_record(s) for s in answer.member_records]
    assert [a.incarnation for a in ours if a.peer_id == keypair(1).peer_id] == [101]
    assert state(node, 1) is State.ALIVE


def test_refutations_are_rate_limited() -> None:
    node = acquainted(5)
    for incarnation in range(100, 150):
        deliver(node, accusation(3, 1, incarnation))
    deliver(node, accusation(4, 1, 101))  # this accuser is not muted
    member = node.member(keypair(1).peer_id)
    assert member is not None
    assert member.member_record.incarnation == 101
    node.handle(Tick(), NOW + 0.5)
    member = node.member(keypair(1).peer_id)
    assert member is not None
    assert member.member_record.incarnation == 102


@pytest.mark.parametrize(("accusers", "refutes"), [((3,), False), ((3, 4), True)])
def test_muted_accusers_are_refuted_in_time_only_if_they_convict(
    accusers: tuple[int, ...], refutes: bool
) -> None:
    """Other members may not have muted them, and would then declare this node failed."""
    node = acquainted(5)

    def incarnation_after(now: float, *accusations: OpenAccusation) -> int:
        node.handle(Request(keypair(2).peer_id, message(*accusations)), now)
        member = node.member(keypair(1).peer_id)
        assert member is not None
        return member.member_record.incarnation

    assert incarnation_after(NOW, accusation(3, 1, 100)) == 101
    assert incarnation_after(NOW + 1, accusation(4, 1, 101)) == 102
    again = [accusation(accuser, 1, 102) for accuser in accusers]
    assert incarnation_after(NOW + 1, *again) == 102  # still rate-limited
    assert incarnation_after(NOW + 1.6) == 102 + refutes


def test_member_that_we_consider_failed_learns_it_from_our_reply() -> None:
    node = acquainted(6)
    convict(node, 5, 3, 4)
    probe = message(kind=Kinds.KIND_PROBE)
    effects = list(node.handle(Request(keypair(5).peer_id, probe), LATER))
    assert len(reply(effects).accusations) == 2


def test_old_news_is_answered_with_newer() -> None:
    node = acquainted(4)
    deliver(node, member_record(3, 200))
    answer = reply(deliver(node, member_record(3, 150)))
    held = [open_member_record(s) for s in answer.member_records]
    assert (keypair(3).peer_id, 200) in [(a.peer_id, a.incarnation) for a in held]


def test_leave_is_signed_by_the_member_and_supersedes_its_earlier_records() -> None:
    node = acquainted(4)
    deliver(node, member_record(3, left=True, sequence=1))
    deliver(node, member_record(3, sequence=9))
    assert state(node, 3) is State.LEFT
    deliver(node, accusation(2, 3), accusation(4, 3))
    assert state(node, 3) is State.LEFT
    deliver(node, member_record(3, 101))
    assert state(node, 3) is State.ALIVE


def test_forgery_raises_and_none_of_its_message_is_applied() -> None:
    node = acquainted(3)
    good, victim = member_record(8), member_record(9)
    stolen = victim.signed.__class__(
        payload=victim.signed.payload,
        public_key=keypair(2).public_key,
        signature=victim.signed.signature,
    )
    data = write_message(
        Kinds.KIND_NEWS, Versions(), member_records=[raw_of(good.signed), raw_of(stolen)]
    )
    with pytest.raises(ForgedError):
        node.handle(Request(keypair(2).peer_id, data), NOW)
    node.check()
    assert state(node, 8) is None
    assert state(node, 9) is None


@pytest.mark.parametrize(
    "kind", [Kinds.KIND_UNSPECIFIED, Kinds.KIND_PROBE_ACK, Kinds.KIND_SYNC_REPLY]
)
def test_invalid_request_is_malformed(kind: Kind) -> None:
    with pytest.raises(MalformedError):
        core().handle(Request(keypair(2).peer_id, message(kind=kind)), NOW)


def test_version_mismatch_is_reported_to_both_sides() -> None:
    node, other = core(1, versions=Versions(1, 2)), core(2, versions=Versions(3, 4))
    send = next(e for e in other.handle(SyncWith(keypair(1).peer_id), NOW) if isinstance(e, Send))
    effects = list(node.handle(Request(keypair(2).peer_id, send.message), NOW))
    answer = reply(effects)
    assert answer.kind == Kinds.KIND_REFUSED
    assert "1 to 2" in answer.detail
    assert "3 to 4" in answer.detail
    assert [e.peer_id for e in effects if isinstance(e, PeerRefused)] == [keypair(2).peer_id]
    raw = next(e.message for e in effects if isinstance(e, Reply))
    reported = other.handle(Answered(send.rpc_id, raw), NOW)
    assert reported == [PeerRefused(keypair(1).peer_id, answer.detail)]
    assert state(node, 2) is None


def test_reply_of_the_wrong_kind_is_misbehaviour() -> None:
    node = core()
    for answer in (b"", b"\xff" * 9, message(member_record(3)), message(kind=Kinds.KIND_PROBE_ACK)):
        effects = node.handle(SyncWith(keypair(2).peer_id), NOW)
        send = next(e for e in effects if isinstance(e, Send))
        reported = node.handle(Answered(send.rpc_id, answer), NOW)
        assert [type(effect) for effect in reported] == [Misbehaved]
    assert len(node.members()) == 1


def test_unsolicited_replies_are_ignored() -> None:
    node = acquainted(3)
    assert node.handle(Answered(12345, message(member_record(9))), NOW) == []
    assert node.handle(Unanswered(12345), NOW) == []
    assert state(node, 9) is None


def test_full_table_evicts_departed_members_and_stays_bounded() -> None:
    node = core(config=replace(CONFIG, members_max=5))
    deliver(node, *(member_record(number) for number in range(2, 12)))
    assert [state(node, n) is not None for n in range(1, 8)] == [True] * 5 + [False] * 2
    deliver(node, member_record(4, left=True))
    deliver(node, member_record(9))
    assert state(node, 4) is None
    assert state(node, 9) is State.ALIVE


def test_pending_requests_are_bounded_without_replies() -> None:
    node = core(config=replace(CONFIG, pending_max=16))
    now, in_flight = NOW, 0
    for number in range(2, 60):
        now += 0.1
        news = Request(keypair(2).peer_id, message(member_record(number)))
        in_flight += sum(isinstance(e, Send) for e in node.handle(news, now))
    assert in_flight <= 16 + 4 * 2 + 5  # plus the probes of its subjects, which changed


def test_messages_stay_within_the_size_limit() -> None:
    node = core()
    for number in range(2, 40):
        deliver(node, member_record(number, grpc_certificate=bytes(4000)))
    effects = list(
        node.handle(Request(keypair(2).peer_id, message(kind=Kinds.KIND_SYNC)), NOW + 0.2)
    )
    sizes = [len(e.message) for e in effects if isinstance(e, Reply | Send)]
    assert max(sizes) > 32 << 10
    assert max(sizes) < (64 << 10) + 200


def test_client_sends_no_statements() -> None:
    node = core(9, client=True)
    effects = node.handle(SyncWith(keypair(2).peer_id), NOW)
    send = next(e for e in effects if isinstance(e, Send))
    asked = read_message(send.message)
    assert gossip_pb2.GossipMessage.FromString(send.message).client
    assert asked.member_records == ()
    answer = write_message(
        Kinds.KIND_SYNC_REPLY, Versions(), member_records=[member_record(n).raw for n in (2, 3)]
    )
    reported = node.handle(Answered(send.rpc_id, answer), NOW)
    assert Synced(keypair(2).peer_id) in reported
    assert sum(isinstance(e, MemberChanged) for e in reported) == 2
    later = node.handle(Tick(), NOW + 5)
    sends = [read_message(e.message) for e in (*reported, *later) if isinstance(e, Send)]
    assert [(m.kind, m.member_records, m.accusations) for m in sends] == [(Kinds.KIND_SYNC, (), ())]


@examples(30, as_written=60)
@given(st.lists(st.binary(max_size=200), max_size=4), st.integers(0, 7))
def test_no_message_raises_anything_but_a_remote_error(parts: list[bytes], kind: int) -> None:
    node = acquainted(4)
    good = member_record(6).signed
    broken = [
        raw_of(good.__class__(payload=part, public_key=good.public_key, signature=good.signature))
        for part in parts
    ]
    data = write_message(kind, Versions(), member_records=broken[:2], accusations=broken[2:])  # type: ignore[arg-type]
    for raw in (data, data[: len(data) // 2], b"".join(parts)):
        try:
            node.handle(Request(keypair(3).peer_id, raw), NOW)
        except RemoteError:
            pass
        node.check()


@pytest.mark.parametrize("seed", range(1))
def test_single_malicious_observer_gets_nobody_declared_failed(seed: int) -> None:
    world = World(7, seed=seed)
    world.join_all()
    world.run(5)
    nodes = world.list()
    for turn in range(20):
        victim = nodes[1 + turn % 6]
        held = nodes[0].core.member(victim.peer_id)
        assert held is not None
        forgery = build_accusation(
            keypair(1), victim.peer_id, incarnation=held.member_record.incarnation, failed=True
        )
        for node in nodes[1:]:
            if node is not victim:
                world.feed(node, Request(nodes[0].peer_id, message(forgery)))
        world.run(0.7)
    world.run(3)
    assert world.ever(State.FAILED) == []
    assert world.all_alive()
