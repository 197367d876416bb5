"""Sessions continue where their KV cache ends, and are evicted by LRU, age and memory."""

from __future__ import annotations

import pytest

from p2pnet.vnode.hosting.reservations import Reservations, Use
from p2pnet.vnode.inference import sessions as sessions_module
from p2pnet.vnode.inference.sessions import Session, Sessions


def fed(table: Sessions, key: str, position: int, tokens: int, now: float = 0.0) -> bool:
    """Feeds a chunk; returns whether it was accepted."""
    session = table.take(key, position, now)
    if session is None:
        return False
    session.id, session.tokens = key, position + tokens
    session.size_bytes = 10 * session.tokens
    table.put(key, session, now)
    return True


def test_chunk_starts_where_the_cache_ends() -> None:
    table = Sessions(Reservations(1000))
    assert not fed(table, "a", 3, 1)
    assert fed(table, "a", 0, 4)
    assert fed(table, "a", 4, 1)
    assert fed(table, "a", 5, 2)
    assert table.size_bytes == 70


def test_chunk_can_replace_the_end() -> None:
    table = Sessions(Reservations(1000))
    fed(table, "a", 0, 4)
    assert fed(table, "a", 2, 1)
    assert not fed(table, "a", 4, 1)


def test_recurrent_state_cannot_rewind() -> None:
    table = Sessions(Reservations(1000))
    for position in (4, 3):
        fed(table, "a", 0, 4)
        session = table.take("a", 4, 0)
        assert session is not None
        session.earliest = 4
        table.put("a", session, 0)
        assert fed(table, "a", position, 1) == (position == 4)


def test_chunk_at_a_wrong_position_ends_the_session() -> None:
    table = Sessions(Reservations(1000))
    fed(table, "a", 0, 4)
    assert not fed(table, "a", 5, 1)
    assert not fed(table, "a", 4, 1)
    assert fed(table, "a", 0, 5), "it begins anew with all of its tokens"
    assert table.size_bytes == 50


def test_failed_chunk_ends_the_session() -> None:
    table = Sessions(Reservations(1000))
    fed(table, "a", 0, 4)
    assert table.take("a", 4, 0) is not None  # and nothing is put back
    assert not fed(table, "a", 4, 1)


def test_least_recently_used_session_is_evicted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sessions_module, "SESSION_BYTES_MAX", 60)
    table = Sessions(Reservations(1000))
    fed(table, "a", 0, 4)
    fed(table, "b", 0, 4)
    assert fed(table, "a", 4, 1)
    assert fed(table, "c", 0, 4)
    assert not fed(table, "b", 4, 1)
    assert fed(table, "a", 5, 1)
    monkeypatch.setattr(sessions_module, "SESSIONS_MAX", 2)
    fed(table, "d", 0, 1)
    assert len(table) == 2


def test_idle_session_expires() -> None:
    table = Sessions(Reservations(1000))
    fed(table, "a", 0, 4, now=10)
    fed(table, "b", 0, 4, now=20)
    assert table.deadline() == 10 + sessions_module.IDLE_S
    table.expire(10 + sessions_module.IDLE_S)
    assert len(table) == 1
    assert not fed(table, "a", 4, 1, now=131)
    assert fed(table, "b", 4, 1, now=131)


def test_sessions_beyond_the_latest_use_free_memory_and_give_it_back() -> None:
    memory = Reservations(100)
    table = Sessions(memory)
    for key in "abcd":
        fed(table, key, 0, 4)
    assert (len(table), memory.used_bytes) == (3, 80)
    assert memory.reserve(Use.HOSTED, "network", 50)
    assert (len(table), memory.used_bytes) == (2, 90)
    assert memory.reserve(Use.HOSTED, "network", 100)
    assert not fed(table, "c", 4, 1)
    assert fed(table, "d", 4, 1), "a full host still continues one sequence"
    memory.check()


def test_sessions_share_the_reservation_of_their_own_network_only() -> None:
    memory = Reservations(0)
    table = Sessions(memory)
    for owner, reserved_bytes in (("roomy", 100), ("tight", 50)):
        for key in "ab":
            session = Session(size_bytes=40, id=key, owner=owner, reserved_bytes=reserved_bytes)
            table.put((owner, key), session, 0)
    assert table.size_bytes == 120
    table.drop_all_of("roomy")
    assert table.size_bytes == 40
