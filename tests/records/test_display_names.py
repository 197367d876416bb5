"""Only a peer itself can set its display name."""

from __future__ import annotations

import pytest
from dht_samples import WALL_MS, keypair

from p2pnet.base.keys import KeyPair
from p2pnet.errors import ForgedError, UsageError
from p2pnet.records import service
from p2pnet.records.display_names import choose, list_id
from p2pnet.records.list_store import ListStore

ANN, BOB = keypair(1), keypair(2)


def name_of(lists: ListStore, peer: KeyPair) -> str | None:
    found = lists.newest(list_id(peer.peer_id)).service
    return None if found is None else found.says


def test_newest_name_wins_and_an_empty_name_opts_out() -> None:
    lists = ListStore()
    assert name_of(lists, ANN) is None
    lists.add(choose(ANN, "Ann of Ghent", WALL_MS + 1))
    lists.add(choose(ANN, "Ann", WALL_MS))  # found later
    assert name_of(lists, ANN) == "Ann of Ghent"
    lists.add(choose(ANN, "", WALL_MS + 2))
    assert name_of(lists, ANN) == ""
    assert name_of(lists, BOB) is None


def test_name_signed_by_another_peer_is_forged() -> None:
    signed = choose(ANN, "Ann", WALL_MS)
    signed.signatures[0].CopyFrom(service.sign(signed.payload, BOB))
    with pytest.raises(ForgedError):
        ListStore().add(signed)


@pytest.mark.parametrize("name", ["x" * 65, "two\nlines", "\x1b[2J"])
def test_invalid_name_is_refused(name: str) -> None:
    with pytest.raises(UsageError, match="printable"):
        choose(ANN, name, WALL_MS)
