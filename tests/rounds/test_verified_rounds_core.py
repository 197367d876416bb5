"""Choosing verifiers for DiLoCo updates, and settling their disputes."""

from __future__ import annotations

import math
import random
from collections import Counter

import pytest

from p2pnet.graph.settings import ALL, SOME
from p2pnet.rounds.swarm.verification import (
    OTHER_RESULT,
    OTHER_ROUNDING,
    Finding,
    RoundVerification,
    SignedUpdate,
)
from p2pnet.v1 import common_pb2
from p2pnet.verification.arbiter import Arbiter
from p2pnet.verification.reputation import Reputation

ME = "me"
USUAL, OTHER, FOREIGN = "steps---sums-one", "steps---sums-two", "other---sums-one"
PEERS = {"a": USUAL, "b": OTHER, ME: OTHER, "z": FOREIGN}


def made(peer: str, digest: bytes) -> SignedUpdate:
    return SignedUpdate(peer, digest, PEERS[peer], common_pb2.Signed(payload=peer.encode()))


def checks() -> RoundVerification:
    return RoundVerification(Arbiter(SOME, Reputation(), lambda: 0.0, me=ME))


def verifiers(author: str, peers: dict[str, str], busy: int = 0) -> Counter[str]:
    """Counts an update's verifiers over 1,000 rounds, each after `busy` honest updates."""
    core = RoundVerification(Arbiter(ALL, Reputation(), random.Random(0).random, me=ME))
    drawn = Counter[str]()
    for after in range(1000):
        for peer in [*list(peers)[:busy], author]:
            core.sample(
                SignedUpdate(peer, b"1", peers[peer], common_pb2.Signed()), after, 10, peers
            )
            # the accomplice agrees immediately
            if peer != author and core.tasks[-1].by == "friend":
                core.tasks.pop()
        drawn[core.tasks[-1].by] += 1
        core.tasks.clear()
    return drawn


@pytest.mark.parametrize("invented", ["steps---invented", "invented--------"])
@pytest.mark.parametrize("busy", [0, 9])
def test_two_peers_cannot_arrange_to_verify_each_other(invented: str, busy: int) -> None:
    peers = {f"honest {number}": USUAL for number in range(9)}
    drawn = verifiers("x", {**peers, "x": invented, "friend": invented}, busy)
    assert len(drawn) == 10
    assert drawn["friend"] < 2 * 1000 / 10


def test_a_minority_that_cannot_compare_does_not_verify_the_majority() -> None:
    assert set(verifiers("a", PEERS)) == {"b", ME}


def test_incomparable_update_is_accepted_only_if_reproduced() -> None:
    records = Reputation()
    core = RoundVerification(Arbiter(SOME, records, lambda: 0.0, me=ME))
    for after, result, why, rate in ((0, b"1", "", 2**-0.5), (1, b"2", OTHER_ROUNDING, 1.0)):
        core.sample(made("z", b"1"), after, 10, PEERS)
        assert core.recomputed(core.tasks[0], made("a", result), PEERS) == Finding("z", after, why)
        assert records.rate("z") == pytest.approx(rate)


def test_a_verifier_that_claims_to_round_differently_cannot_discard_an_update() -> None:
    core = checks()
    core.sample(made("a", b"1"), 0, 10, {"a": USUAL, "z": FOREIGN})
    (task,) = core.tasks
    core.recomputed(task, made("z", b"2"), PEERS)
    assert task.by == ME
    assert core.recomputed(task, made(ME, b"1"), PEERS) == Finding("a", 0)


def test_orchestrator_does_not_judge_what_it_cannot_compare() -> None:
    core = checks()
    core.sample(made("z", b"1"), 0, 10, {"z": FOREIGN, "y": FOREIGN})
    other = SignedUpdate("y", b"2", FOREIGN, common_pb2.Signed())
    (task,) = core.tasks
    assert core.recomputed(task, other, PEERS) == Finding("z", 0, OTHER_RESULT)


@pytest.mark.parametrize(("mine", "faulty"), [(b"1", "b"), (b"3", "a")])
def test_orchestrator_finds_the_faulty_peer_however_it_rounds(mine: bytes, faulty: str) -> None:
    core = checks()
    core.sample(made("a", b"1"), 0, 10, {"a": USUAL, "b": OTHER})
    (task,) = core.tasks
    assert core.recomputed(task, made("b", b"2"), PEERS) == Finding("a", 0, OTHER_RESULT)
    assert task.by == ME
    found = core.recomputed(task, made(ME, mine), PEERS)
    assert (list(found.faulty), bool(found.why)) == ([faulty], faulty == "a")


def test_tasks_whose_states_are_gone_are_closed() -> None:
    core = checks()
    core.sample(made("a", b"1"), 30, 10, PEERS)
    assert core.next_task("b", 0.0) is not None
    late = core.deadline()
    assert late < math.inf
    assert core.reassign(PEERS, late, since=30) == []
    assert [task.by for task in core.tasks] == [ME]
    core.next_task(ME, late)
    assert core.reassign(PEERS, core.deadline(), since=60) == [Finding("a", 30)]
    assert core.tasks == []


def test_an_author_that_claims_to_be_fast_gets_no_second_draw() -> None:
    peers, core = {"b": USUAL, "friend": USUAL, "a": USUAL, ME: USUAL}, checks()
    core.sample(made("a", b"1"), 0, 0.001, peers)
    for verifier in ("b", ME, ME):
        assert core.next_task(verifier, 0.0) is not None
        assert core.reassign(peers, core.deadline()) == []


def test_disputes_are_settled_before_other_work() -> None:
    core = checks()
    core.sample(made("a", b"1"), 0, 10, {"a": USUAL, ME: OTHER})
    core.sample(made("b", b"1"), 0, 10, {"b": OTHER, "a": USUAL})
    _, disputed = core.tasks
    core.recomputed(disputed, made("a", b"2"), PEERS)
    assert core.next_task(ME, 0.0) is disputed
