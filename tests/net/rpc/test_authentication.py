"""Caller sessions: who is authenticated, who is refused, and that the tables stay bounded."""

from __future__ import annotations

import random

import pytest
from session_invariants import check_sessions

from p2pnet.base.keys import RECORD, KeyPair
from p2pnet.base.versions import PROTOCOL_VERSION
from p2pnet.errors import ForgedError, MalformedError, RefusedError, VersionError
from p2pnet.net.rpc.authentication import (
    NONCE_LIFE_S,
    SESSION_LIFE_S,
    SIGNED_TICKET_BYTES_MAX,
    TICKETS_MAX,
    SessionTable,
    choose_version,
    make_proof,
    version_range,
)
from p2pnet.v1 import common_pb2, session_pb2

ALICE = KeyPair.from_seed(b"a" * 32)
BOB = KeyPair.from_seed(b"b" * 32)
DIGEST = b"d" * 32
NONCE = b"n" * 32
TOKEN = b"t" * 32


def challenge(table: SessionTable, now: float, nonce: bytes = NONCE) -> session_pb2.ChallengeReply:
    return table.challenge(session_pb2.ChallengeRequest(versions=version_range()), now, nonce)


def caller(table: SessionTable, token: bytes, now: float) -> tuple[str, ...]:
    session = table.get(token, now)
    return session.peer_ids if session else ()


def let_in(table: SessionTable, keypair: KeyPair, now: float, token: bytes) -> None:
    reply = challenge(table, now, token[::-1])
    table.open(make_proof(keypair, reply, DIGEST), now, token)


def test_a_proof_opens_a_session_for_its_author() -> None:
    table = SessionTable(DIGEST)
    reply = table.open(make_proof(ALICE, challenge(table, 0.0), DIGEST), 1.0, TOKEN)
    assert (reply.token, reply.version, reply.lifetime_s) == (
        TOKEN,
        PROTOCOL_VERSION,
        SESSION_LIFE_S,
    )
    assert caller(table, TOKEN, 2.0) == (ALICE.peer_id,)
    assert caller(table, b"another", 2.0) == ()
    check_sessions(table)


def test_a_caller_proves_further_keys() -> None:
    table = SessionTable(DIGEST)
    request = make_proof(ALICE, challenge(table, 0.0), DIGEST, also=[BOB])
    table.open(request, 1.0, TOKEN)
    assert caller(table, TOKEN, 2.0) == (ALICE.peer_id, BOB.peer_id)
    check_sessions(table)
    # A signature of Bob's that was made for another session, or another server, proves nothing.
    later = make_proof(ALICE, challenge(table, 2.0, b"m" * 32), DIGEST)
    later.also.extend(request.also)
    with pytest.raises(ForgedError, match="another proof"):
        table.open(later, 3.0, b"u" * 32)
    assert caller(table, b"u" * 32, 3.0) == ()


def test_presented_tickets_are_bounded() -> None:
    table = SessionTable(DIGEST)
    shown = [bytes([number]) for number in range(TICKETS_MAX + 1)]
    shown[1] = b"x" * (SIGNED_TICKET_BYTES_MAX + 1)
    request = make_proof(ALICE, challenge(table, 0.0), DIGEST, tickets=shown)
    request.tickets.extend(shown)
    table.open(request, 1.0, TOKEN)
    session = table.get(TOKEN, 2.0)
    assert session is not None
    assert session.tickets == (shown[0], *shown[2:TICKETS_MAX])
    assert table.get(TOKEN, SESSION_LIFE_S + 1) is None
    check_sessions(table)


def test_session_expires() -> None:
    table = SessionTable(DIGEST)
    let_in(table, ALICE, 0.0, TOKEN)
    assert caller(table, TOKEN, SESSION_LIFE_S - 0.001) == (ALICE.peer_id,)
    assert caller(table, TOKEN, SESSION_LIFE_S) == ()
    check_sessions(table)
    assert caller(table, TOKEN, 0.0) == ()  # removed, not merely expired


@pytest.mark.parametrize(("later_s", "good"), [(NONCE_LIFE_S - 0.001, True), (NONCE_LIFE_S, False)])
def test_challenge_expires(later_s: float, good: bool) -> None:
    table = SessionTable(DIGEST)
    proof = make_proof(ALICE, challenge(table, 5.0), DIGEST)
    if good:
        table.open(proof, 5.0 + later_s, TOKEN)
    else:
        with pytest.raises(RefusedError, match="older than 10 s"):
            table.open(proof, 5.0 + later_s, TOKEN)


def test_a_proof_replayed_is_refused() -> None:
    table = SessionTable(DIGEST)
    proof = make_proof(ALICE, challenge(table, 0.0), DIGEST)
    table.open(proof, 0.0, TOKEN)
    with pytest.raises(RefusedError, match="used"):
        table.open(proof, 0.0, b"u" * 32)
    assert caller(table, b"u" * 32, 0.0) == ()


def test_failed_proof_consumes_its_challenge() -> None:
    table = SessionTable(DIGEST)
    reply = challenge(table, 0.0)
    with pytest.raises(ForgedError):
        table.open(make_proof(ALICE, reply, b"other" * 8), 0.0, TOKEN)
    with pytest.raises(RefusedError, match="used"):
        table.open(make_proof(ALICE, reply, DIGEST), 0.0, TOKEN)


def test_a_proof_for_another_server_is_forged() -> None:
    table = SessionTable(DIGEST)
    proof = make_proof(ALICE, challenge(table, 0.0), b"x" * 32)
    with pytest.raises(ForgedError, match="another server"):
        table.open(proof, 0.0, TOKEN)


def test_a_signature_of_another_kind_or_key_is_forged() -> None:
    for spoil in ("domain", "key", "payload"):
        table = SessionTable(DIGEST)
        request = make_proof(ALICE, challenge(table, 0.0), DIGEST)
        if spoil == "domain":
            request.proof.CopyFrom(ALICE.sign(RECORD, request.proof.payload))
        elif spoil == "key":
            request.proof.public_key = BOB.public_key
        else:
            proof = session_pb2.SessionProof.FromString(request.proof.payload)
            proof.versions.max += 1
            request.proof.payload = proof.SerializeToString()
        with pytest.raises(ForgedError):
            table.open(request, 0.0, TOKEN)
        assert caller(table, TOKEN, 0.0) == (), spoil


def test_garbage_is_malformed() -> None:
    table = SessionTable(DIGEST)
    garbage = session_pb2.OpenRequest(proof=common_pb2.Signed(payload=b"\xff\xff"))
    with pytest.raises(MalformedError):
        table.open(garbage, 0.0, TOKEN)
    challenge(table, 0.0)
    unsigned = session_pb2.OpenRequest(
        proof=common_pb2.Signed(payload=session_pb2.SessionProof(nonce=NONCE).SerializeToString())
    )
    with pytest.raises(MalformedError):
        table.open(unsigned, 0.0, TOKEN)


@pytest.mark.parametrize(
    ("ours", "theirs", "chosen"),
    [((1, 1), (1, 1), 1), ((1, 3), (2, 5), 3), ((2, 5), (1, 3), 3), ((2, 2), (1, 9), 2)],
)
def test_highest_common_version_is_chosen(
    ours: tuple[int, int], theirs: tuple[int, int], chosen: int
) -> None:
    assert choose_version(ours, version_range(theirs)) == chosen


def test_version_error_has_both_ranges() -> None:
    with pytest.raises(VersionError, match="one side speaks 1, the other 2 to 4: update the"):
        choose_version((1, 1), version_range((2, 4)))
    with pytest.raises(VersionError, match="one side speaks 1 to 2, the other 3 to 5"):
        choose_version((3, 5), version_range((1, 2)))


@pytest.mark.parametrize("theirs", [(0, 0), (0, 1), (2, 1)])
def test_invalid_version_range_is_malformed(theirs: tuple[int, int]) -> None:
    with pytest.raises(MalformedError):
        choose_version((1, 1), version_range(theirs))


def test_versions_are_checked_at_each_step() -> None:
    table = SessionTable(DIGEST, (3, 4))
    with pytest.raises(VersionError):
        table.challenge(session_pb2.ChallengeRequest(versions=version_range((2, 2))), 0.0, NONCE)
    reply = session_pb2.ChallengeReply(nonce=NONCE, versions=version_range((2, 3)))
    with pytest.raises(VersionError):
        make_proof(ALICE, reply, DIGEST, (1, 1))
    newer = session_pb2.ChallengeRequest(versions=version_range((3, 4)))
    reply = table.challenge(newer, 0.0, NONCE)
    reply.versions.CopyFrom(version_range((1, 1)))  # so that the proof names other versions
    with pytest.raises(VersionError):
        table.open(make_proof(ALICE, reply, DIGEST, (1, 1)), 0.0, TOKEN)


def test_the_caller_refuses_a_challenge_of_another_length() -> None:
    reply = session_pb2.ChallengeReply(nonce=b"short", versions=version_range())
    with pytest.raises(MalformedError, match="32 bytes, not 5"):
        make_proof(ALICE, reply, DIGEST)


def test_a_flood_of_challenges_drops_the_oldest() -> None:
    table = SessionTable(DIGEST, nonces_max=3)
    replies = [challenge(table, 0.0, bytes([i]) * 32) for i in range(4)]
    check_sessions(table)
    with pytest.raises(RefusedError):
        table.open(make_proof(ALICE, replies[0], DIGEST), 0.0, TOKEN)
    table.open(make_proof(ALICE, replies[1], DIGEST), 0.0, TOKEN)


def test_peer_that_opens_many_sessions_evicts_only_its_own() -> None:
    table = SessionTable(DIGEST, sessions_max=5, sessions_per_peer_max=3)
    let_in(table, BOB, 0.0, b"b" * 32)
    for i in range(20):
        let_in(table, ALICE, 0.0, bytes([i]) * 31 + b"!")
        check_sessions(table)
    assert caller(table, b"b" * 32, 0.0) == (BOB.peer_id,)
    assert [i for i in range(20) if caller(table, bytes([i]) * 31 + b"!", 0.0)] == [17, 18, 19]


@pytest.mark.parametrize("seed", [1, 2, 3])
def test_invariants_hold_for_any_sequence_of_calls(seed: int) -> None:
    rng = random.Random(seed)
    table = SessionTable(DIGEST, nonces_max=4, sessions_max=6, sessions_per_peer_max=2)
    peers = [KeyPair.from_seed(bytes([i]) * 32) for i in range(5)]
    given: dict[bytes, str] = {}
    now = 0.0
    for _ in range(300):
        now += rng.choice([0.1, 1.0, SESSION_LIFE_S / 8])
        token = rng.randbytes(32)
        peer = rng.choice(peers)
        let_in(table, peer, now, token)
        given[token] = peer.peer_id
        for known in rng.sample(sorted(given), min(4, len(given))):
            assert caller(table, known, now) in ((given[known],), ())
        check_sessions(table)
        assert caller(table, token, now) == (peer.peer_id,)
