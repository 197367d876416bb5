"""With `check: auto`, a sample of the updates is verified, mostly after their rounds' commits.

The shipped controller, with its roster and scheduler, runs among
modelled workers. Each rule has a mutant, for which the rule's test must fail.
"""

from __future__ import annotations

import statistics
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

import pytest
from year_community import DAY_S, Club, seldom_polls
from year_workers import CPUS

from p2pnet.graph.settings import SOME
from p2pnet.rounds.community.orchestrator.screens import Screens
from p2pnet.rounds.community.orchestrator.trust import Trust
from p2pnet.rounds.community.orchestrator.verification import CommunityVerification
from p2pnet.rounds.community.orchestrator.verification_queue import VerificationQueue
from p2pnet.rounds.community.orchestrator.verification_task import Kind, Task

pytestmark = pytest.mark.more

NEARLY_ALL = 0.999  # a rate at which every update is picked, but still as a sample


class Sampling:
    """A community with four volunteers that have standing.

    Attributes:
        commits: the authors of the last job's committed rounds, by their first steps.
        delays: for each ruling in that job, how many commits have not waited for it.
    """

    def __init__(self) -> None:
        self.club = Club(seed=0, check=SOME)
        self.volunteers = [self.club.add(8, CPUS[0]) for _ in range(4)]
        self.quarantined: list[str] = []
        self.club.on_event = self._event
        self.club.world.run_for(60.0)
        for worker in self.volunteers:
            self.club.switch_on(worker)
        self.train(40)

    def train(self, steps: int) -> None:
        self.commits: dict[int, list[str]] = {}
        self.delays: list[int] = []
        self.club.begin_job(steps)
        self.club.world.run_for(60.0)
        assert self.club.world.run(lambda: not self.club.is_training, 30 * DAY_S, every_s=60.0)

    def sample_nearly_all(self) -> None:
        self.club.verifiers[self.club.orchestrator].reputation.rate = lambda peer: NEARLY_ALL

    @contextmanager
    def registered(self) -> Iterator[None]:
        """All volunteers are registered machines, and all their updates pass the screens."""
        with (
            patch.object(Trust, "is_screened", lambda *_: True),
            patch.object(Screens, "screen_round", return_value=list(self.club.workers)),
        ):
            yield

    @property
    def updates(self) -> int:
        """How many updates of volunteers the last job has committed."""
        authors = (peer for each in self.commits.values() for peer in each)
        return sum(peer not in self.club.trusted for peer in authors)

    def _event(self, event: str, fields: Mapping[str, Any]) -> None:
        if event == "round_over" and fields["counted"]:
            self.commits[fields["step"]] = fields["counted"]
        elif event == "repeated":
            self.delays.append(sum(step >= fields["step"] for step in self.commits))
        elif event == "condemned":
            self.quarantined.append(fields["peer"])


@pytest.fixture
def community() -> Iterator[Sampling]:
    with seldom_polls():
        yield Sampling()


@pytest.mark.release
def test_few_updates_are_verified_and_yet_a_late_cheater_is_caught(community: Sampling) -> None:
    community.train(600)
    assert len(community.delays) < community.updates / 3, "too many are verified"
    assert community.quarantined == []
    cheater = community.volunteers[0]
    cheater.error = lambda: b"false"
    for _ in range(10):  # some 200 updates, which all escape with a chance of 1 in 30,000
        if not community.quarantined:
            community.train(300)
    assert community.quarantined == [cheater.peer_id], "the cheater escapes"


def test_a_sample_holds_up_the_next_commit_but_not_its_own(community: Sampling) -> None:
    community.sample_nearly_all()
    community.volunteers[0].error = lambda: b"false"  # its dispute lasts for several rounds
    community.train(200)
    assert max(community.delays) >= 1, "a round waits for its samples"
    assert max(community.delays) <= 1, "samples pile up"


def test_a_job_ends_only_when_all_its_samples_are_verified(community: Sampling) -> None:
    community.sample_nearly_all()
    for steps in (100, 40, 20):  # a short last round may be verified before an earlier one is
        community.train(steps)
        assert len(community.delays) == community.updates > 0, "the last round is not verified"


def test_a_tenth_of_registered_machines_sound_looking_updates_are_verified(
    community: Sampling,
) -> None:
    with community.registered():
        community.train(1200)
    assert 0.05 < len(community.delays) / community.updates < 0.15, "not a tenth"
    assert max(community.delays) == 0, "their rounds wait for them"


def test_r35_a_cheater_that_passes_the_screens_is_caught_by_the_sample(
    community: Sampling,
) -> None:
    """It is quarantined, or loses its standing if the referee has another kind of CPU."""
    cheater = community.volunteers[0]
    cheater.error = lambda: b"false"
    standings = community.club.verifiers[community.club.orchestrator].standings.table
    with community.registered():
        for _ in range(10):
            if not standings.offenders():
                community.train(300)
    assert standings.offenders() == [cheater.peer_id]


@pytest.mark.release
def test_r35_a_registered_machine_is_drawn_within_30_rounds_in_95_percent_of_seeds(
    community: Sampling,
) -> None:
    """Only the draw is repeated, since it takes thousands of seeds to tell 96 % from 95 %."""
    begin, peer = CommunityVerification.begin, community.volunteers[0].peer_id
    with patch.object(CommunityVerification, "begin", autospec=True, side_effect=begin) as spy:
        community.train(40)
    verification = spy.call_args.args[0]
    update = next(each for call in spy.call_args_list for each in call.args[1] if each.peer == peer)

    def is_drawn(seed: int) -> bool:
        drawn: list[Task] = []
        verification._rng.seed(seed)
        verification.queue.draw = lambda tasks, *_: drawn.extend(tasks)
        for step in range(30):
            if not drawn:
                verification.begin([update], step, 1.0, is_last=False, passed_screens=[peer])
        return bool(drawn)

    with community.registered():
        assert statistics.fmean(map(is_drawn, range(5000))) >= 0.95, "it escapes for too long"


# By the failure that must follow: the test, and what replaces which method.
MUTANTS: dict[str, tuple[Callable[[Sampling], None], type, str, Any]] = {
    "too many are verified": (
        test_few_updates_are_verified_and_yet_a_late_cheater_is_caught,
        Trust,
        "verification_rate",
        lambda *_: 1.0,
    ),
    "the cheater escapes": (
        test_few_updates_are_verified_and_yet_a_late_cheater_is_caught,
        Trust,
        "verification_rate",
        lambda self, peer: float(self.reputation.rate(peer) > 0.1),
    ),
    "a round waits for its samples": (
        test_a_sample_holds_up_the_next_commit_but_not_its_own,
        CommunityVerification,
        "_kind",
        lambda *_, is_last: Kind.REQUIRED,
    ),
    "not a tenth": (
        test_a_tenth_of_registered_machines_sound_looking_updates_are_verified,
        Trust,
        "verification_rate",
        lambda *_: 0.0,
    ),
    "it escapes for too long": (
        test_r35_a_registered_machine_is_drawn_within_30_rounds_in_95_percent_of_seeds,
        Trust,
        "verification_rate",
        lambda *_: 0.08,
    ),
    "samples pile up": (
        test_a_sample_holds_up_the_next_commit_but_not_its_own,
        VerificationQueue,
        "blocks_commit",
        lambda self, after, updates: self.is_awaiting_ruling(updates),
    ),
    "the last round is not verified": (
        test_a_job_ends_only_when_all_its_samples_are_verified,
        CommunityVerification,
        "_kind",
        lambda *_, is_last: Kind.SAMPLED,
    ),
}


@pytest.mark.parametrize("failure", MUTANTS)
def test_mutant(failure: str, community: Sampling, monkeypatch: pytest.MonkeyPatch) -> None:
    test, *replaced = MUTANTS[failure]
    monkeypatch.setattr(*replaced)
    with pytest.raises(AssertionError, match=failure):
        test(community)
