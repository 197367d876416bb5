"""Charters: m-of-n decisions, and rotating governors by The Update Framework's rule."""

from __future__ import annotations

import itertools
import random
from collections.abc import Callable

import pytest
from governors import DAY_MS, START_MS, Person, initial_charter, key_of, sync_all
from memory_wire import keypair_of

from p2pnet.community.charters.charter_actions import Governed, Stage, begin
from p2pnet.errors import ForgedError, MalformedError, NotFoundError, RemoteError, UsageError
from p2pnet.records import charter as charters
from p2pnet.records import proposals, service
from p2pnet.records.charter import Changes
from p2pnet.records.list_store import ListStore
from p2pnet.records.proposals import open_list_or_proposal
from p2pnet.records.service import ServiceTracker, Verdict, open_service
from p2pnet.v1.records_pb2 import Origin, Release, ServiceManifest, SignedService

ABC = ("ann", "bob", "cleo")
LATER_MS = START_MS + DAY_MS
NETWORK, COPY, DATA = "1" * 32, "2" * 32, "3" * 32
RELEASE = Release(network_id=COPY, name="digits-40", step=40, model_digest="a" * 64, of=NETWORK)


@pytest.fixture
def people() -> list[Person]:
    """Three governors, of whom two must sign."""
    charter = initial_charter(ABC, 2)
    return [Person(name, charter) for name in ABC]


def test_two_of_three_decide(people: list[Person]) -> None:
    ann, bob, cleo = people
    found = ann.proposes(LATER_MS, why="it is good", release=RELEASE)
    assert not ann.holds.charter.HasField("release")
    sync_all(*people)
    assert cleo.stage(found, LATER_MS) is Stage.OPEN
    bob.signs(found[:8], LATER_MS)
    assert bob.holds.charter.release == RELEASE
    assert bob.sees.proposals == ()
    sync_all(ann, bob)
    sync_all(bob, cleo)
    assert cleo.holds == ann.holds
    assert cleo.holds.networks == (NETWORK, COPY)
    assert cleo.holds.lists(COPY, b"")
    assert [version.charter.why for version in cleo.lists.history(cleo.holds)] == ["it is good", ""]


def test_separate_signatures_are_merged_by_a_peer_that_sees_both(people: list[Person]) -> None:
    ann, bob, cleo = people
    found = ann.proposes(LATER_MS, threshold=3)
    signed = ann.sees.find(found).signed
    stranger = Person("dora", initial_charter(ABC, 2))
    for person in (bob, cleo):  # neither knows of the other
        person.lists.add(signed)
        person.signs(found, LATER_MS)
    assert bob.holds.threshold == cleo.holds.threshold == 2  # not decided: three must sign
    stranger.receives(bob.all_published())
    stranger.receives(cleo.all_published())
    assert stranger.holds.threshold == 3


def test_the_new_governors_need_the_threshold_of_both(people: list[Person]) -> None:
    """TUF, 5.3.4: a list signed only by the new or only by the old governors changes nothing."""
    dora, eve = keypair_of("dora"), keypair_of("eve")
    seen = Governed(people[0].lists, people[0].charter_id)
    changes = Changes(add=key_of("dora", "eve"), remove=key_of("bob", "cleo"))
    signed = seen.propose(people[0].key, changes, LATER_MS)
    for by in itertools.chain.from_iterable(
        itertools.combinations([*(person.key for person in people[1:]), dora, eve], n)
        for n in range(5)
    ):
        given = [service.sign(signed.payload, key) for key in (people[0].key, *by)]
        offered = SignedService(
            payload=signed.payload, signatures=sorted(given, key=lambda entry: entry.public_key)
        )
        old = 1 + sum(key.peer_id not in (dora.peer_id, eve.peer_id) for key in by)
        new = 1 + sum(key.peer_id in (dora.peer_id, eve.peer_id) for key in by)
        follower = people[2].lists.newest(people[2].charter_id)
        if old >= 2 and new >= 2:
            assert follower.offer(offered) is Verdict.NEW
            assert follower.service is not None
            assert follower.found_by == follower.service.service_id != follower.service_id
        else:
            with pytest.raises(
                ForgedError, match=r"2 of the 3 (new governors|governors until now)"
            ):
                follower.offer(offered)


def test_replaced_governors_cannot_decide(people: list[Person]) -> None:
    ann, bob, cleo = people
    dora, newcomer = Person("dora", initial_charter(ABC, 2)), Person("eve", initial_charter(ABC, 2))
    found = ann.proposes(LATER_MS, add=key_of("dora"), remove=key_of("cleo"))
    sync_all(ann, bob, dora)
    bob.signs(found, LATER_MS)
    assert bob.holds.version == LATER_MS
    # Later, cleo's and bob's keys are stolen, which meets the former threshold.
    thief = Person("cleo", initial_charter(ABC, 2))
    stolen = thief.proposes(LATER_MS + 10 * DAY_MS, add=key_of("thief"), remove=key_of("ann"))
    signed = thief.sees.find(stolen).signed
    signed = Governed(ListStore(), "").sign(signed, keypair_of("bob"), LATER_MS + 10 * DAY_MS)
    assert not service.missing_signatures(open_list_or_proposal(signed))
    sync_all(ann, bob, dora)
    for person in (ann, dora):
        before = person.holds
        person.lists.add(signed)
        assert person.holds == before
        assert person.sees.newest.clash is not None  # every peer sees the conflict
    newcomer.receives(dora.all_published())  # it sees that keys were stolen, but not whose
    assert newcomer.sees.newest.clash is not None
    cleo.receives(ann.all_published())
    with pytest.raises(UsageError, match="is not a governor's"):
        cleo.proposes(LATER_MS + 11 * DAY_MS, threshold=1)


def test_returning_governors_get_a_new_id(people: list[Person]) -> None:
    ann, bob, _ = people
    away = ann.proposes(LATER_MS, remove=key_of("cleo"))
    sync_all(ann, bob)
    bob.signs(away, LATER_MS)
    back = bob.proposes(LATER_MS + 5, add=key_of("cleo"))
    sync_all(*people)
    for person in people[::2]:
        person.signs(back, LATER_MS + 5)
    sync_all(*people)
    assert [len(person.holds.governors) for person in people] == [3, 3, 3]
    assert people[0].holds.service_id != people[0].charter_id
    assert len(ann.lists.history(ann.holds)) == 3


def test_a_proposal_lapses(people: list[Person]) -> None:
    ann, bob, _ = people
    found = ann.proposes(LATER_MS, threshold=3)
    sync_all(ann, bob)
    late_ms = LATER_MS + charters.LAPSE_MS
    assert bob.stage(found, late_ms - 1) is Stage.OPEN
    assert bob.stage(found, late_ms) is Stage.LAPSED
    with pytest.raises(UsageError, match="not decided in time"):
        bob.signs(found, late_ms)
    bob.lists.forget_lapsed(late_ms)
    assert bob.sees.proposals == ()
    with pytest.raises(NotFoundError, match="`p2pnet proposals`"):
        bob.signs(found, late_ms)


def test_proposal_is_overtaken_by_another_decision(people: list[Person]) -> None:
    ann, bob, cleo = people
    first, second = (
        ann.proposes(LATER_MS, threshold=3),
        bob.proposes(LATER_MS + 1, datasets=(DATA,)),
    )
    sync_all(*people)
    cleo.signs(second, LATER_MS + 2)
    with pytest.raises(UsageError, match="something else was decided"):
        cleo.signs(first, LATER_MS + 2)
    assert cleo.stage(first, LATER_MS + 2) is Stage.OVERTAKEN


def test_an_objection_is_seen_and_enough_of_them_reject(people: list[Person]) -> None:
    ann, bob, cleo = people
    found = ann.proposes(LATER_MS, threshold=1)
    sync_all(*people)
    bob.objects(found, "one key must not decide")
    sync_all(*people)
    assert ann.sees.find(found).objections == {bob.key.public_key: "one key must not decide"}
    assert ann.stage(found, LATER_MS) is Stage.OPEN
    cleo.objects(found, "nor mine")
    assert cleo.stage(found, LATER_MS) is Stage.REJECTED
    with pytest.raises(UsageError, match="too many governors are against it"):
        cleo.signs(found, LATER_MS)


def test_a_proposer_withdraws_a_proposal_for_all(people: list[Person]) -> None:
    ann, bob, _ = people
    found = ann.proposes(LATER_MS, datasets=(DATA,))
    old = ann.sees.find(found).signed
    ann.objects(found, "I was wrong")
    sync_all(*people)
    bob.lists.add(old)
    assert bob.stage(found, LATER_MS) is Stage.WITHDRAWN
    for person in (ann, bob):
        with pytest.raises(UsageError, match="withdrawn"):
            person.signs(found, LATER_MS)


def test_another_signer_withdraws_one_signature_and_has_no_veto() -> None:
    names = ("ann", "bob", "cleo", "dora")
    ann, bob, cleo, dora = people = [Person(name, initial_charter(names, 3)) for name in names]
    found = ann.proposes(LATER_MS, datasets=(DATA,))
    sync_all(*people)
    bob.signs(found, LATER_MS)
    sync_all(*people)
    bob.objects(found, "I was wrong")
    sync_all(*people)
    for person in (cleo, dora):
        assert ann.stage(found, LATER_MS) is Stage.OPEN
        person.signs(found, LATER_MS)
        sync_all(*people)
    assert list(ann.holds.charter.datasets) == [DATA]
    assert bob.key.public_key not in ann.holds.signers


def test_an_objection_cannot_be_made_into_a_withdrawal(people: list[Person]) -> None:
    ann, bob, _ = people
    found = ann.proposes(LATER_MS, datasets=(DATA,))
    sync_all(*people)
    bob.objects(found, "no")
    forged = bob.sees.find(found).signed
    forged.objections[0].withdraws = True
    with pytest.raises(ForgedError):
        open_list_or_proposal(forged)


def test_signature_overrides_the_signers_objection(people: list[Person]) -> None:
    ann, bob, cleo = people
    found = ann.proposes(LATER_MS, add=key_of("dora"), threshold=3)
    sync_all(*people)
    bob.objects(found, "who is that?")
    bob.signs(found, LATER_MS)
    sync_all(*people)
    assert cleo.sees.find(found).objections == {}


def test_lists_with_the_same_version_are_noticed_and_replaced(people: list[Person]) -> None:
    ann, bob, cleo = people
    ones = [
        ann.proposes(LATER_MS, datasets=(DATA,)), cleo.proposes(LATER_MS, networks=(NETWORK,)),
    ]  # fmt: skip
    sync_all(ann, bob)
    bob.signs(ones[0], LATER_MS)
    bob.lists.add(cleo.sees.find(ones[1]).signed)
    with pytest.raises(UsageError, match="something else was decided"):
        bob.signs(ones[1], LATER_MS)
    faulty = Person("bob", initial_charter(ABC, 2))  # the same governor, signing both
    faulty.lists.add(cleo.sees.find(ones[1]).signed)
    faulty.signs(ones[1], LATER_MS)
    sync_all(faulty, cleo)
    sync_all(ann, bob)
    assert ann.holds != cleo.holds
    sync_all(ann, cleo)
    for person in (ann, cleo):
        assert person.sees.newest.clash is not None
        assert len(person.sees.in_force) == 2
    found = ann.proposes(LATER_MS + 1, networks=(COPY,))
    sync_all(ann, cleo)
    cleo.signs(found, LATER_MS + 1)  # it succeeds one of the two
    sync_all(ann, cleo)
    assert ann.holds == cleo.holds
    assert ann.sees.newest.clash is None


@pytest.mark.parametrize("order", range(6))
def test_copies_merge_identically_in_any_order(people: list[Person], order: int) -> None:
    ann, bob, cleo = people
    found = ann.proposes(LATER_MS, threshold=3)
    copies = [ann.sees.find(found).signed]
    for person in (bob, cleo):
        person.lists.add(copies[0])
    cleo.objects(found, "no")
    bob.signs(found, LATER_MS)
    copies += [person.sees.find(found).signed for person in (bob, cleo)]
    one, two, three = list(itertools.permutations(copies))[order]
    whole = proposals.merge_signatures(proposals.merge_signatures(one, two), three)
    assert whole == proposals.merge_signatures(three, proposals.merge_signatures(two, one))
    assert len(open_list_or_proposal(whole).signers) == 2
    assert len(whole.objections) == 1


def test_one_governor_cannot_fill_the_board(people: list[Person]) -> None:
    ann, bob, _ = people
    for n in range(20):
        ann.proposes(LATER_MS + n, why=str(n), threshold=3)
    found = bob.proposes(LATER_MS - 1, threshold=1)
    sync_all(ann, bob)
    assert len(ann.sees.proposals) == proposals.OPEN_MAX + 1
    assert ann.stage(found, LATER_MS) is Stage.OPEN


def test_outsiders_list_belongs_to_another_charter(people: list[Person]) -> None:
    other = initial_charter(("eve", "ann", "bob"), 1)  # it names two of them
    before = people[0].holds
    people[0].lists.add(other)
    assert people[0].holds == before
    assert people[0].lists.newest(people[0].charter_id).offer(other) is Verdict.FOREIGN


def test_proposal_from_the_future_is_not_signed(people: list[Person]) -> None:
    ann, bob, _ = people
    found = ann.proposes(START_MS + 10_000 * DAY_MS, threshold=3)
    sync_all(ann, bob)
    with pytest.raises(UsageError, match="compare your clocks"):
        bob.signs(found, LATER_MS)


def test_fork_names_its_origin(people: list[Person]) -> None:
    ann = people[0]
    digest = charters.keys.sha256(ann.holds.payload)
    origin = Origin(charter_id=ann.charter_id, network_id=NETWORK, step=40)
    signed = begin(
        "other club", key_of("ann"), 1, ann.key, LATER_MS, origin=origin, previous=digest
    )  # fmt: skip
    ann.lists.add(signed)
    fork = ann.lists.newest(open_service(signed).service_id).service
    assert fork is not None
    assert [version.name for version in ann.lists.history(fork)] == ["other club", "club"]


def changed(change: Callable[[ServiceManifest], object]) -> ServiceManifest:
    """A list with one invalid field."""
    manifest = charters.next_manifest(
        initial_charter(ABC, 2).payload, Changes(add=key_of("dora")), proposer=key_of("ann")[0],
        now_ms=LATER_MS,
    )  # fmt: skip
    service.check_manifest(manifest)
    change(manifest)
    return manifest


BAD: list[tuple[Callable[[ServiceManifest], object], str]] = [
    (lambda bad: setattr(bad, "version", 5), "not the time"),
    (lambda bad: setattr(bad.charter, "begun_at_ms", 0), "invalid start time"),
    (lambda bad: setattr(bad.charter, "begun_at_ms", START_MS), "begin with their first list"),
    (lambda bad: setattr(bad.charter, "previous", b"short"), "previous list"),
    (lambda bad: setattr(bad.charter, "proposer", bytes(32)), "not proposed"),
    (lambda bad: setattr(bad.charter, "lapses_at_ms", LATER_MS), "lapses"),
    (lambda bad: setattr(bad.charter, "lapses_at_ms", LATER_MS * 2), "lapses"),
    (lambda bad: setattr(bad.charter, "why", "x" * 201), "reason"),
    (lambda bad: setattr(bad.charter, "release_key", b"key"), "P-256"),
    (lambda bad: setattr(bad.charter, "train", "everybody"), "access: train"),
    (lambda bad: bad.charter.datasets.extend(["b" * 32, "a" * 32]), "sorted"),
    (lambda bad: bad.charter.datasets.append("digits"), "network id"),
    (lambda bad: bad.charter.release.CopyFrom(Release(name="x")), "network id"),
    (lambda bad: setattr(bad.charter.before, "threshold", 9), "previous threshold"),
    (lambda bad: bad.charter.before.keys.append(bytes(32)), "sorted and unique"),
    (lambda bad: bad.charter.before.ClearField("keys"), "previous threshold"),
    (lambda bad: setattr(bad.charter.before, "begun_at_ms", LATER_MS), "must start after"),
    (lambda bad: bad.charter.origin.CopyFrom(Origin(network_id=NETWORK)), "only the first list"),
    (
        lambda bad: bad.owners.extend(bytes([9]) * 32 for _ in range(400)),
        "at most 12 KiB|sorted|64",
    ),
]


@pytest.mark.parametrize(("change", "message"), BAD, ids=[message for _, message in BAD])
def test_invalid_charter_is_malformed(
    change: Callable[[ServiceManifest], object], message: str
) -> None:
    with pytest.raises(MalformedError, match=message):
        service.check_manifest(changed(change))


def test_forged_proposal_is_refused(people: list[Person]) -> None:
    ann, bob, _ = people
    found = ann.proposes(LATER_MS, threshold=3)
    signed = ann.sees.find(found).signed
    unsigned = SignedService(payload=signed.payload)
    by_bob = SignedService(
        payload=signed.payload, signatures=[service.sign(signed.payload, bob.key)]
    )
    against = SignedService()
    against.CopyFrom(signed)
    against.objections.add(public_key=bob.key.public_key, why="no", signature=bytes(64))
    for offered in (unsigned, by_bob, against):
        with pytest.raises(RemoteError):
            bob.lists.add(offered)


def test_proposal_must_change_something(people: list[Person]) -> None:
    with pytest.raises(UsageError, match="changes nothing"):
        people[0].proposes(LATER_MS, threshold=2)
    with pytest.raises(UsageError, match="threshold is 4"):
        people[0].proposes(LATER_MS, threshold=4)
    with pytest.raises(NotFoundError, match="must sign its first list"):
        Governed(ListStore(), "f" * 32).propose(people[0].key, Changes(threshold=1), LATER_MS)


def test_differences_show_old_and_new_values(people: list[Person]) -> None:
    ann = people[0]
    found = ann.proposes(LATER_MS, threshold=3, access={"train": "owner"})
    payload = ann.sees.find(found).payload
    assert charters.differences(ann.holds.payload, payload) == {
        "threshold": (2, 3), "train": ("anyone", "owner"),
    }  # fmt: skip


def test_the_largest_charter_fits_into_a_record() -> None:
    names = [f"governor {n}" for n in range(16)]
    others = [f"another {n}" for n in range(16)]
    charter = initial_charter(
        names, 16, changes=Changes(networks=tuple(f"{n:032x}" for n in range(200)))
    )
    person = Person(names[0], charter)
    signed = person.sees.propose(
        person.key, Changes(add=key_of(*others), remove=key_of(*names), threshold=16), LATER_MS
    )
    for name in (*names, *others):
        signed = person.sees.sign(signed, keypair_of(name), LATER_MS)
    assert not service.missing_signatures(open_list_or_proposal(signed))
    assert signed.ByteSize() < service.SIGNED_BYTES_MAX


def test_lists_are_followed_in_any_arrival_order(people: list[Person]) -> None:
    ann, bob, _ = people
    for n, change in enumerate([
        {"add": key_of("dora")}, {"datasets": (DATA,)}, {"remove": key_of("cleo")},
        {"threshold": 1}, {"networks": (NETWORK,)},
    ]):  # fmt: skip
        found = ann.proposes(LATER_MS + n, **change)
        sync_all(ann, bob)
        if ann.holds.version < LATER_MS + n:
            bob.signs(found, LATER_MS + n)
            sync_all(ann, bob)
    message = ann.all_published()
    for seed in range(20):
        random.Random(seed).shuffle(message)
        person = Person("eve", initial_charter(ABC, 2))
        person.receives(message)
        assert person.holds == ann.holds
        assert len(person.lists.history(person.holds)) == 6
    assert ServiceTracker(ann.charter_id).offer(initial_charter(ABC, 2)) is Verdict.NEW
