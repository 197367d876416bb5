"""Pinned blobs outlast `Retain` and eviction, and are deleted when nothing needs them any more."""

from __future__ import annotations

from p2pnet.storage.retention import SETTLING_S, BlobRetention

LATER = 2 * SETTLING_S


def test_a_pinned_blob_is_kept_until_it_is_unpinned() -> None:
    needs = BlobRetention({}, 0.0)
    assert needs.pin("net", [b"a", b"b"]) == []
    for digest in (b"a", b"b"):
        needs.put("net", digest, 0.0)
    assert needs.retain("net", [], LATER) == []
    assert needs.least_needed(LATER, "other") is None
    assert not needs.release("net", b"a")
    assert needs.pin("net", [b"b"]) == [b"a"]
    assert needs.pin("net", ()) == [b"b"]


def test_unpinning_keeps_what_a_commit_or_another_network_needs() -> None:
    needs = BlobRetention({b"from before the restart": 0.0}, 0.0)
    needs.pin("net", [b"committed", b"shared", b"from before the restart"])
    needs.put("net", b"committed", 0.0)
    needs.put("other", b"shared", 0.0)
    needs.retain("net", [b"committed", b"from before the restart"], LATER)
    assert needs.pin("net", ()) == []


def test_a_blob_that_only_a_pin_needs_outlasts_its_other_network() -> None:
    needs = BlobRetention({}, 0.0)
    needs.pin("net", [b"a"])
    needs.put("other", b"a", 0.0)
    assert needs.retain("other", [], LATER) == []
    assert needs.pin("net", ()) == [b"a"]
