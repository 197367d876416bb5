"""R29: charter decisions with absent, equivocating and partitioned governors.

Five people govern a model. One signs anything, on both sides of a partition; another is absent half
the time. With a threshold of four, all agree whenever they can communicate. With three, the
equivocator can cause two conflicting decisions, and everyone who sees both detects that. A newcomer
who was shown only old lists catches up at the first honest reply, and too few stolen keys decide
nothing.

Full form: 1,000 seeds. Short form: 15. Each runs with both thresholds.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

import pytest
from governors import DAY_MS, START_MS, Person, initial_charter, key_of, sync_all
from memory_wire import keypair_of

from p2pnet.community.charters.charter_actions import Governed
from p2pnet.errors import P2PNetError, UsageError
from p2pnet.records import list_store
from p2pnet.records.charter import Changes
from p2pnet.records.proposals import merge_signatures
from p2pnet.records.service import Service, sign
from p2pnet.v1.records_pb2 import SignedService

if TYPE_CHECKING:
    from scale import Scale

NAMES = "ann", "bob", "cleo", "dora", "eve"
SLEEPER, FAULTY, FOLLOWER = "dora", "eve", "gus"
VOTES = 6


class VotingHistory:
    """A year of votes, generated from a seed."""

    def __init__(self, seed: int, threshold: int) -> None:
        self.rng = random.Random(seed)
        self.charter = initial_charter(NAMES, threshold)
        self.people = {name: Person(name, self.charter) for name in (*NAMES, "fay", FOLLOWER)}
        self.now_ms = START_MS
        self.clashes = 0

    def play(self) -> Iterator[str]:
        """Yields a description of each failure."""
        early = self.people[FOLLOWER].all_published()
        for number in range(VOTES):
            self.now_ms += 20 * DAY_MS
            others = [person for name, person in self.people.items() if name != FAULTY]
            self.rng.shuffle(others)
            cut = self.rng.choice([0, self.rng.randrange(len(others))])
            for side in (others[:cut], others[cut:]):
                self.vote([person for person in side if self.is_awake(person)], number)
            sync_all(*self.people.values())
            yield from self.unnoticed()
        newcomer, honest = Person("hal", self.charter), self.people[FOLLOWER]
        newcomer.receives(early)
        newcomer.receives(honest.all_published())
        if newcomer.holds != honest.holds and newcomer.sees.newest.clash is None:
            yield "a newcomer stays with an old charter"
        yield from self.stolen(honest)

    def is_awake(self, person: Person) -> bool:
        return person is not self.people[SLEEPER] or self.rng.random() < 0.5

    def vote(self, side: list[Person], number: int) -> None:
        """Holds a vote on one side of a partition, which includes the equivocator."""
        governors = [person for person in side if person.key.public_key in person.holds.governors]
        change = self.rng.choice([
            Changes(networks=(f"{self.rng.randrange(1 << 99):032x}",)),
            Changes(add=key_of("fay")), Changes(remove=key_of("fay")),
        ])  # fmt: skip
        if not governors:
            return
        first, faulty = governors[0], self.people[FAULTY].key
        try:
            signed = first.sees.propose(first.key, change, self.now_ms, why=f"vote {number}")
        except UsageError:  # the change is already in effect
            return
        # the equivocator keeps no record of it
        signed = Governed(list_store.ListStore(), "").sign(signed, faulty, self.now_ms)
        first.lists.add(signed)
        for person in governors[1:]:
            person.lists.add(signed)
            try:
                signed = person.sees.sign(signed, person.key, self.now_ms)
            except UsageError:  # already decided
                break
        first.lists.add(signed)
        sync_all(*side)

    def unnoticed(self) -> Iterator[str]:
        """Yields the conflicts that someone could have detected but did not."""
        held: dict[bytes, Service] = {
            person.holds.payload: person.holds for person in self.people.values()
        }
        if len(held) > 1:
            self.clashes += 1
            for name, person in self.people.items():
                if person.sees.newest.clash is None:
                    yield f"{name} does not see that governors contradict themselves"

    def stolen(self, honest: Person) -> Iterator[str]:
        """Uses one stolen governor key to appoint further signers, which must have no effect."""
        before, thieves = honest.holds, ("ivy", "joe", "kim", "lou")
        changes = Changes(add=key_of(*thieves), remove=key_of("ann", "bob", "cleo", "dora"))
        signed = honest.sees.propose(self.people[FAULTY].key, changes, self.now_ms + 1)
        for key in map(keypair_of, thieves):
            mine = SignedService(payload=signed.payload, signatures=[sign(signed.payload, key)])
            signed = merge_signatures(signed, mine)
        honest.lists.add(signed)
        if honest.holds != before:
            yield "one stolen key has replaced the governors"


def played(seeds: range, threshold: int) -> tuple[list[str], int]:
    """Returns the failures, and the number of conflicting decisions."""
    wrong, clashes = [], 0
    for seed in seeds:
        year = VotingHistory(seed, threshold)
        try:
            wrong += [f"seed {seed}: {failure}" for failure in year.play()]
        except P2PNetError as error:
            wrong.append(f"seed {seed}: {error}")
        clashes += year.clashes
    return wrong, clashes


@pytest.mark.more
def test_r29_decisions(scale: Scale, figure: Callable[[str], None]) -> None:
    seeds = range(1000 if scale.as_written else 15)
    assert played(seeds, 4) == ([], 0)
    wrong, clashes = played(seeds, 3)
    assert wrong == []
    assert clashes, "the liar never succeeded, so nothing was shown"
    figure(f"{2 * len(seeds) * VOTES} votes; {clashes} times two decisions of one, all noticed")


def test_r29_mutant_that_forgets_conflicts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(list_store, "CLASHES_MAX", 0)
    assert any("does not see" in failure for failure in played(range(15), 3)[0])


def test_r29_mutant_that_asks_only_the_new_governors(monkeypatch: pytest.MonkeyPatch) -> None:
    def new_ones(service: Service) -> Iterator[tuple[str, int, tuple[bytes, ...]]]:
        yield "governors", service.threshold, service.governors

    monkeypatch.setattr(Service, "quorums", property(new_ones))
    assert any("stolen" in failure for failure in played(range(3), 4)[0])
