"""Peers say how they want to be called, and nobody else can."""

from __future__ import annotations

import pytest
from community import START_MS
from memory_wire import keypair_of

from p2pnet.errors import ForgedError, UsageError
from p2pnet.records import service
from p2pnet.records.display_names import choose, list_id
from p2pnet.records.list_store import Lists


def said(lists: Lists, name: str) -> str | None:
    """What is known of somebody."""
    found = lists.newest(list_id(keypair_of(name).peer_id)).service
    return None if found is None else found.says


def test_the_last_name_counts_and_who_wants_can_be_left_out() -> None:
    lists, ann = Lists(), keypair_of("ann")
    assert said(lists, "ann") is None
    lists.add(choose(ann, "Ann of Ghent", START_MS + 1))
    lists.add(choose(ann, "Ann", START_MS))  # found later
    assert said(lists, "ann") == "Ann of Ghent"
    lists.add(choose(ann, "", START_MS + 2))
    assert said(lists, "ann") == ""
    assert said(lists, "bob") is None


def test_nobody_names_somebody_else() -> None:
    signed = choose(keypair_of("ann"), "Ann", START_MS)
    signed.signatures[0].CopyFrom(service.sign(signed.payload, keypair_of("bob")))
    with pytest.raises(ForgedError):
        Lists().add(signed)


@pytest.mark.parametrize("name", ["x" * 65, "two\nlines", "\x1b[2J"])
def test_what_is_no_name(name: str) -> None:
    with pytest.raises(UsageError, match="printable"):
        choose(keypair_of("ann"), name, START_MS)
