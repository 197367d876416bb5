"""A charter's governors control access to a network once its owner has delegated that."""

from __future__ import annotations

from typing import Any

import log_helpers as given
import pytest
from governors import DAY_MS, START_MS, Person, initial_charter, key_of, sync_all

from p2pnet.base import keys
from p2pnet.base.keys import KeyPair
from p2pnet.errors import ForgedError
from p2pnet.log.entries import open_access
from p2pnet.log.governed import forward_terms
from p2pnet.log.history import History, check_entry
from p2pnet.log.jobs import STOPPED, sign_job
from p2pnet.log.new_entries import (
    new_access,
    new_access_entry,
    new_cancellation,
    new_closing,
    new_commit,
    new_job_entry,
)
from p2pnet.log.restrictions import check_new_entry
from p2pnet.records.access import OWNER, Access
from p2pnet.v1 import common_pb2, log_pb2
from p2pnet.v1.records_pb2 import SignedService

A, SOMEBODY = given.key(1), given.key(7)
LATER_MS = START_MS + DAY_MS


@pytest.fixture
def people() -> tuple[Person, Person]:
    """Two governors, both of whom must sign."""
    charter = initial_charter(("ann", "bob"), 2)
    return Person("ann", charter), Person("bob", charter)


def decide(people: tuple[Person, Person], at_ms: int, **changes: Any) -> bytes:
    """Has the governors sign a change; returns the new list."""
    ann, bob = people
    found = ann.proposes(at_ms, **changes)
    sync_all(ann, bob)
    bob.signs(found, at_ms)
    sync_all(ann, bob)
    return held(ann)


def held(person: Person) -> bytes:
    """The newest list, in the form that access terms embed."""
    return person.sees.in_force[0].signed.SerializeToString(deterministic=True)


def owners(
    access: Access, at_ms: int, *lists: bytes, signer: KeyPair = given.OWNER
) -> common_pb2.Signed:
    """Access terms signed by the owner."""
    return new_access(signer, given.NETWORK, access, at_ms, charter=lists)


def add(history: History, terms: common_pb2.Signed) -> str:
    """Appends access terms to the log."""
    return history.add(new_access_entry(history, A, terms))


def refused(history: History, terms: common_pb2.Signed, why: str) -> None:
    """Asserts that the log refuses these terms."""
    with pytest.raises(ForgedError, match=why):
        check_entry(new_access_entry(history, A, terms), history)


def test_governors_control_access_after_delegation(people: tuple[Person, Person]) -> None:
    history = given.claimed(A)
    first = held(people[0])
    assert add(history, owners(Access(), 5, first)) == ""
    refused(history, owners(Access(train=OWNER), 6), "the governors of club control access")
    refused(history, owners(Access(train=OWNER), 6, first), "not those of the charter")
    new = decide(people, LATER_MS, access={"train": "owner"})
    assert history.access is not None
    terms = forward_terms(SOMEBODY, history.access, [new])  # any peer may forward them
    assert add(history, terms) == ""
    owner = given.OWNER.public_key
    at_ms, access = open_access(terms, given.NETWORK, owner)
    assert (at_ms, access.shown()) == (LATER_MS, Access(train=OWNER).shown())
    refused(history, owners(Access(), LATER_MS + 1, first), "signed a newer charter")
    kept = Access(train=OWNER, revoked=((A.peer_id, 9),))
    assert add(history, owners(kept, LATER_MS + 1, first, new)) == "", "the owner revokes tickets"


def test_new_governors_are_followed(people: tuple[Person, Person]) -> None:
    history = given.claimed(A)
    add(history, owners(Access(), 5, held(people[0])))
    other = decide(people, LATER_MS, add=key_of("dora"))
    last = decide(people, LATER_MS + 1, access={"infer": "owner"})
    assert history.access is not None
    refused(history, forward_terms(SOMEBODY, history.access, [last]), "do not follow each other")
    assert add(history, forward_terms(SOMEBODY, history.access, [other, last])) == ""


def test_forwarded_terms_contain_only_what_governors_signed(people: tuple[Person, Person]) -> None:
    history = given.claimed(A)
    add(history, owners(Access(revoked=((A.peer_id, 9),)), 5, held(people[0])))
    assert history.access is not None
    good = forward_terms(
        SOMEBODY, history.access, [decide(people, LATER_MS, access={"train": "owner"})]
    )
    for change, why in (
        ({"train": "anyone"}, "not those of the charter"),
        ({"pardoned": [A.peer_id]}, "only the owner"),
        ({"revert_to": 20}, "only the owner"),
        ({"revoked": {}}, "only the owner"),
    ):
        body = log_pb2.AccessTerms.FromString(good.payload)
        for name, value in change.items():
            body.ClearField(name)
            body.MergeFrom(log_pb2.AccessTerms(**{name: value}))
        changed = SOMEBODY.sign(keys.ACCESS, body.SerializeToString(deterministic=True))
        refused(history, changed, why)


def test_owner_cannot_close_a_network_that_the_charter_lists(people: tuple[Person, Person]) -> None:
    history = given.claimed(A)
    add(history, owners(Access(), 5, held(people[0])))
    listed = decide(people, LATER_MS, networks=(given.NETWORK,))
    assert history.access is not None
    add(history, forward_terms(SOMEBODY, history.access, [listed]))
    closing = new_closing(history, A, new_cancellation(given.OWNER, given.NETWORK, "", 5))
    with pytest.raises(ForgedError, match="propose --drop"):
        check_entry(closing, history)
    dropped = decide(people, LATER_MS + 1, drop=(given.NETWORK,))
    add(history, forward_terms(SOMEBODY, history.access, [dropped]))
    closing = new_closing(history, A, new_cancellation(given.OWNER, given.NETWORK, "", 5))
    assert history.add(closing) == ""


def test_list_with_too_few_signatures_is_refused() -> None:
    signed = SignedService.FromString(held(Person("ann", initial_charter(("ann", "bob"), 2))))
    del signed.signatures[1:]
    history = given.claimed(A)
    terms = owners(Access(), 5, signed.SerializeToString(deterministic=True))
    refused(history, terms, "2 of the 2 governors")


def test_governors_have_the_owners_access(people: tuple[Person, Person]) -> None:
    history, owner = given.claimed(A), given.OWNER.public_key
    add(history, owners(Access(), 5, held(people[0])))
    assert history.access is not None
    closed = decide(people, LATER_MS, access={"train": "owner", "export": [A.peer_id]})
    replaced = decide(people, LATER_MS + 1, add=key_of("dora"), remove=key_of("bob"), threshold=1)

    def admitted(use: str, *lists: bytes) -> list[str]:
        assert history.access is not None
        _, access = open_access(
            forward_terms(SOMEBODY, history.access, lists), given.NETWORK, owner
        )
        peers = {name: keys.peer_id_of(*key_of(name)) for name in ("ann", "bob", "dora", "eve")}
        return [name for name, peer in peers.items() if access.allows(peer, use, owner)]

    assert admitted("train", closed) == admitted("export", closed) == ["ann", "bob"]
    assert admitted("train", replaced) == ["ann", "dora"]


LISTED, UNLISTED = "1" * 32, "2" * 32


def job(history: History, dataset: str) -> common_pb2.Signed:
    """The entry that starts a job of 40 steps, or a run if there is no dataset."""
    begin = log_pb2.JobBegin(dataset=dataset, epochs=1, batch_size=1, steps=40)
    what: dict[str, Any] = {"begin" if dataset else "run": begin}
    return new_job_entry(history, A, sign_job(SOMEBODY, given.NETWORK, 5, **what))


def test_only_jobs_on_listed_datasets_are_added(people: tuple[Person, Person]) -> None:
    history = given.claimed(A)
    add(history, owners(Access(), 5, decide(people, LATER_MS, datasets=(LISTED,))))

    def commit(step: int) -> common_pb2.Signed:
        return new_commit(history, A, step, given.states())

    def assert_refused(*entries: common_pb2.Signed) -> None:
        for entry in entries:
            with pytest.raises(ForgedError, match=f"only on the datasets .* --data {LISTED}"):
                check_new_entry(entry, history)
            assert history.copy().add(entry) == "", "a log of an earlier version may have it"

    assert_refused(job(history, UNLISTED), job(history, ""), commit(20))
    for entry in (lambda: commit(0), lambda: job(history, LISTED), lambda: commit(20)):
        check_new_entry(entry(), history)
        history.add(entry())
    stop = sign_job(SOMEBODY, given.NETWORK, 6, end=log_pb2.JobEnd(state=STOPPED))
    history.add(new_job_entry(history, A, stop))
    check_new_entry(commit(23), history)
    assert_refused(commit(41))
