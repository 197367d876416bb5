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
    assert table.deadline() == 10 + sessions_module.SESSION_IDLE_S
    table.expire(10 + sessions_module.SESSION_IDLE_S)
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


def opened(table: Sessions, key: str, group: str, size_bytes: int, now: float = 0.0) -> None:
    session = Session(tokens=1, size_bytes=size_bytes, id=key, reserved_bytes=100, group=group)
    table.put(key, session, now)


@pytest.mark.parametrize("free_bytes", [0, 100, 10**6])
@pytest.mark.parametrize("flood_bytes", [1, 30, 100])
def test_thousand_sessions_of_one_subnet_evict_only_their_own(
    free_bytes: int, flood_bytes: int
) -> None:
    memory = Reservations(free_bytes)
    table = Sessions(memory)
    opened(table, "chat", "home", 60)
    for number in range(1000):
        opened(table, f"flood {number}", "crowd", flood_bytes)
        assert len(table) <= sessions_module.SESSIONS_MAX
        assert table.size_bytes <= 100 + free_bytes
    assert table.take("chat", 1, 0) is not None
    memory.check()


def test_subnets_with_many_sessions_get_equal_shares() -> None:
    table = Sessions(Reservations(10**6))
    for group in ("office", "crowd"):
        for number in range(1000):
            opened(table, f"{group} {number}", group, 1)
    kept = sum(table.take(f"office {number}", 1, 0) is not None for number in range(1000))
    assert kept == sessions_module.SESSIONS_MAX // 2


def test_long_text_displaces_another_subnets_session_once_that_is_not_in_use() -> None:
    table = Sessions(Reservations(0))
    opened(table, "short", "home", 10)
    opened(table, "long", "office", 100, now=1)
    assert table.size_bytes == 10
    opened(table, "long", "office", 100, now=sessions_module.IN_USE_S)
    assert table.size_bytes == 100


def test_many_small_sessions_make_room_for_a_large_one() -> None:
    table = Sessions(Reservations(0))
    for number in range(30):
        opened(table, f"flood {number}", "crowd", 1)
    opened(table, "chat", "home", 90)
    assert (len(table), table.size_bytes) == (11, 100)
