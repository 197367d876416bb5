"""VNode locations in hivemind's DHT are published promptly, renewed, and left to expire."""

from __future__ import annotations

from typing import Any

from p2pnet.bootstrap.introduction import key_of
from p2pnet.hivemind.swarm.dht_entries import (
    ENTRY_REFRESH_S,
    ENTRY_VALID_S,
    ITEMS_MAX,
    STORES_AT_ONCE,
    Directory,
    Place,
    Stored,
)

KEY = "p2pnet.mlp.fc"
LONG = 1e6


def place(host: str = "A", term: int = 1, expires: float = LONG, **more: Any) -> Place:
    fields = {"vnode": "fc", "addrs": ("/ip4/192.0.2.1",), "role": "primary", "cid": "b", **more}
    return Place(host=host, term=term, expires_unix_s=expires, **fields)


def value(term: int = 1, role: str = "primary") -> dict[str, Any]:
    return {"addrs": ["/ip4/192.0.2.1"], "epoch": term, "cid": "b", "role": role}


def located(directory: Directory, now: float, *places: Place) -> list[Stored]:
    directory.update("mlp", places, now)
    directory.check()
    return directory.due(now)


def test_a_vnode_is_published_immediately_and_renewed() -> None:
    directory = Directory()
    assert located(directory, 100, place()) == [Stored(KEY, "A", value(), 100 + ENTRY_VALID_S)]
    assert located(directory, 101, place()) == []
    assert directory.deadline() == 100 + ENTRY_REFRESH_S
    assert located(directory, 103, place()) == [Stored(KEY, "A", value(), 103 + ENTRY_VALID_S)]


def test_nothing_outlives_the_allocation() -> None:
    directory = Directory()
    assert located(directory, 100, place(expires=105)) == [Stored(KEY, "A", value(), 105)]
    assert directory.due(104) == [Stored(KEY, "A", value(), 105)]
    assert directory.due(105) == []
    assert directory.deadline() is None


def test_a_relocation_updates_both_hosts_records_immediately() -> None:
    directory = Directory()
    located(directory, 100, place("A"))
    moved = located(directory, 101, place("B", 2))
    assert sorted(moved, key=lambda one: str(one.subkey)) == [
        Stored(KEY, "A", {"moved_to": "B", "epoch": 2}, 101 + ENTRY_VALID_S),
        Stored(KEY, "B", value(2), 101 + ENTRY_VALID_S),
    ]
    # Only the new host's record is renewed.
    assert [one.subkey for one in located(directory, 110, place("B", 2))] == ["B"]


def test_a_replacement_expires_later_than_the_old_value() -> None:
    directory = Directory()
    (first,) = located(directory, 100, place("A"))
    (second,) = located(directory, 100, place("A", 2, expires=103))
    assert second.value == value(2)
    assert second.expires_unix_s > first.expires_unix_s
    moved = located(directory, 100, place("B", 3))
    assert next(one for one in moved if one.subkey == "A").expires_unix_s > second.expires_unix_s


def test_a_stale_lookup_does_not_undo_a_relocation() -> None:
    directory = Directory()
    located(directory, 100, place("A"))
    located(directory, 101, place("B", 2))
    assert all(one.subkey != "B" for one in located(directory, 102, place("A", 1)))
    assert [one.value for one in located(directory, 104, place("B", 2))] == [value(2)]


def test_a_vnode_that_moves_back_is_published_again() -> None:
    directory = Directory()
    located(directory, 100, place("A"))
    located(directory, 101, place("B", 2))
    back = located(directory, 102, place("A", 3))
    assert {str(one.subkey): one.value for one in back} == {
        "A": value(3),
        "B": {"moved_to": "A", "epoch": 3},
    }


def test_a_missing_vnode_is_kept_until_its_allocation_expires() -> None:
    directory = Directory()
    located(directory, 100, place(expires=110))
    assert located(directory, 103) == [Stored(KEY, "A", value(), 110)]
    assert located(directory, 110) == []


def test_standbys_and_their_takeover_are_published() -> None:
    directory = Directory()
    both = located(directory, 100, place("A"), place("B", role="standby"))
    assert [one.value["role"] for one in both] == ["primary", "standby"]
    over = located(directory, 101, place("B", 2))
    assert {str(one.subkey): one.value for one in over} == {
        "A": {"moved_to": "B", "epoch": 2},
        "B": value(2),
    }


def test_everything_is_republished_after_a_daemon_restart() -> None:
    directory = Directory()
    located(directory, 100, place())
    directory.renew_all(101)
    assert [one.key for one in directory.due(101)] == [KEY]


def test_a_network_that_is_withdrawn_is_left_to_expire() -> None:
    directory = Directory()
    located(directory, 100, place())
    directory.withdraw("mlp")
    directory.check()
    assert directory.due(200) == []
    assert directory.deadline() is None


def test_publishing_is_rate_limited() -> None:
    directory = Directory()
    many = tuple(place(vnode=f"v{number}") for number in range(6000))
    directory.update("mlp", many, 0)
    stored: list[Stored] = []
    while now := directory.due(0):
        assert len(now) <= STORES_AT_ONCE
        stored += now
    assert len(stored) == len({one.key for one in stored}) == 6000
    assert directory.deadline() == 10 * ENTRY_REFRESH_S
    assert stored[0].expires_unix_s == 10 * ENTRY_VALID_S


def test_the_number_of_records_is_limited() -> None:
    directory = Directory()
    many = tuple(place(vnode=f"v{number}") for number in range(ITEMS_MAX // 4))
    for number in range(5):
        directory.update(f"n{number}", many, 0)
    directory.check()


def test_the_key_for_introductions_is_not_overwritten() -> None:
    directory = Directory()
    stored = located(directory, 100, place(vnode="bootstrap"), place())
    assert [item.key for item in stored] == [KEY]
    assert key_of("mlp") == "p2pnet.mlp.bootstrap"
    assert located(directory, 101, place(vnode="bootstrap", host="B", term=2)) == []
