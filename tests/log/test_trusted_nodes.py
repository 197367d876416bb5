"""The log of a community's network refuses entries that depend on an untrusted node."""

from __future__ import annotations

import pytest
from communities import new_community
from log_helpers import GRAPH, OWNER, claim, key, keys_of, manifest, network_of

from p2pnet.base.keys import KeyPair, sha256
from p2pnet.errors import ForgedError
from p2pnet.log.governed import governed
from p2pnet.log.history import History, check_entry
from p2pnet.log.new_entries import first_access, new_checkpoint, new_commit
from p2pnet.v1 import common_pb2, log_pb2

A, B, STRANGER = key(1), key(2), key(9)
TRUSTED = keys_of([A, B])
CLUB = new_community(TRUSTED, OWNER)
MANIFEST = manifest(A, B, log_replicas=TRUSTED, community=CLUB.community_id)
NETWORK = network_of(MANIFEST)


def held_by(*holders: KeyPair) -> common_pb2.BlobRef:
    return common_pb2.BlobRef(digest=sha256(b"state"), holders=keys_of(holders))


def first_claim(ref: common_pb2.BlobRef, signer: KeyPair = OWNER, **more) -> common_pb2.Signed:
    access = first_access(signer, NETWORK, CLUB.charter)
    genesis = log_pb2.Genesis(graph=GRAPH, states={"fc1": ref}, access=access)
    return claim(History(NETWORK), A, MANIFEST, genesis=genesis, **more)


def begun() -> History:
    history = History(NETWORK)
    history.add(first_claim(held_by(A)))
    return history


def test_only_trusted_nodes_claim_and_replicate() -> None:
    history, others = begun(), keys_of([A, B, STRANGER])
    check_entry(claim(history, B, MANIFEST), history)
    with pytest.raises(ForgedError, match="does not let"):
        check_entry(claim(history, STRANGER, MANIFEST), history)
    for entry, before in (
        (first_claim(held_by(A), log_replicas=others), History(NETWORK)),
        (claim(history, B, MANIFEST, log_replicas=others), history),
        (new_commit(history, A, 1, {"fc1": held_by(A)}, log_replicas=others), history),
    ):
        with pytest.raises(ForgedError, match="only trusted nodes may replicate"):
            check_entry(entry, before)


@pytest.mark.parametrize("ref", [held_by(), held_by(STRANGER), held_by(A, STRANGER)])
def test_only_trusted_nodes_hold_states(ref: common_pb2.BlobRef) -> None:
    history = begun()
    for entry, before in (
        (first_claim(ref), History(NETWORK)),
        (new_commit(history, A, 1, {"fc1": ref}), history),
        (new_commit(history, A, 1, {"fc1": held_by(A)}, journal=ref), history),
    ):
        with pytest.raises(ForgedError, match="must be on its trusted nodes"):
            check_entry(entry, before)


def test_access_terms_of_the_genesis_are_the_owners_and_survive_compaction() -> None:
    with pytest.raises(ForgedError, match="not signed by the network's owner"):
        check_entry(first_claim(held_by(A), signer=A), History(NETWORK))
    history, reader = begun(), History(NETWORK)
    for step in (1, 2, 3):
        history.add(new_commit(history, A, step, {"fc1": held_by(A, B)}))
    reader.add(new_checkpoint(history, A, now_ms=0))
    assert governed(reader.access).newest == CLUB.charter
