"""Honest machines are not penalized for being slow, paused, different or on another build."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
from community_rounds import (
    Reply,
    Request,
    cheat,
    community,
    counted,
    quarantined,
    resign,
    rows,
    standings,
    tamper,
    train,
)
from job_swarm import FedSwarm, ended, submitted
from memory_swarm import Node
from packed_rounds import data as tokens
from packed_rounds import packed, slow_down
from round_jobs import ROUNDS
from rounding_emulation import emulate_rounding

from p2pnet.base import clock
from p2pnet.log.jobs import DONE
from p2pnet.log.verdicts import QUARANTINE_MS, unlifted
from p2pnet.records.access import ANYONE
from p2pnet.rounds.community.orchestrator import backoff, notices, roster, verifier_draw
from p2pnet.rounds.community.orchestrator.backoff import Backoffs
from p2pnet.rounds.community.orchestrator.compatibility import Compatibility
from p2pnet.rounds.community.orchestrator.referee_record import (
    LIFTED_WITHIN_S,
    Penalty,
    RefereeRecord,
)
from p2pnet.rounds.host.round_trainer import RoundTrainer
from p2pnet.rounds.planning import trainer_slots
from p2pnet.v1 import pnode_pb2
from p2pnet.v1.common_pb2 import Notice
from p2pnet.verification.standings import Standings

virtual = pytest.mark.runs_on("virtual asyncio")


def suspended(fail: Callable[..., None], every: int, rounds: int = 3000) -> tuple[int, int]:
    """The updates and the longest backoff of a machine that fails in some of its rounds."""
    core, worked, longest = Backoffs(), 0, 0
    for number in range(rounds):
        if core.current("g", number):
            continue
        if (worked := worked + 1) % every:
            core.delivered("g")
        else:
            fail(core, "g", number, 60.0 * number)
            longest = max(longest, core.current("g", number).until_round - number)  # type: ignore[union-attr]
    return worked - worked // every, longest


@pytest.mark.parametrize(
    ("fail", "every", "updates", "longest"),
    [
        (Backoffs.interrupted, 4, 2250, 0),
        (Backoffs.interrupted, 1, 0, 2),
        (Backoffs.missed, 4, 1800, 1),
        (Backoffs.missed, 1, 0, 128),
    ],
)
def test_only_repeated_faults_suspend_for_long(
    fail: Callable[..., None], every: int, updates: int, longest: int
) -> None:
    assert suspended(fail, every) == (updates, longest)


def test_time_forgives_faults() -> None:
    core = Backoffs()
    for number in range(0, 2000, 200):
        core.missed("g", number, 0.0)
    core.missed("g", 5000, 7 * backoff.HALF_LIFE_S)
    assert core.current("g", 5001)
    assert not core.current("g", 5002)


@pytest.mark.parametrize(
    ("with_standing", "newcomers", "left", "is_doubted"),
    [(3, 0, 2, True), (0, 3, 0, True), (2, 0, 0, False), (3, 0, 3, False), (1, 50, 2, False)],
)
def test_only_most_of_the_standing_casts_doubt_on_the_referees(
    with_standing: int, newcomers: int, left: int, is_doubted: bool
) -> None:
    core = RefereeRecord()
    given = [
        Penalty(str(n), str(n), n < with_standing, 0) for n in range(with_standing + newcomers)
    ]
    for penalty in given:
        core.penalized(penalty)
    assert (core.doubt(left, 1.0), core.are_doubted) == (given * is_doubted, is_doubted)
    core.reproduced()
    assert (core.doubt(0, 1.0), core.are_doubted) == ([], False)


def test_an_outvoted_referee_loses_only_its_recent_unconfirmed_penalties() -> None:
    core, now = RefereeRecord(), LIFTED_WITHIN_S + 1
    given = {"old": (0, "T"), "own": (now, "T"), "confirmed": (now, ""), "other": (now, "U")}
    for peer, (at, referee) in given.items():
        core.penalized(Penalty(peer, peer, True, at, referee))
    assert [each.peer for each in core.outvoted("T", now)] == ["own"]
    results = [core.spot_checked("T", has_passed=each) for each in (True, True, False, *[True] * 3)]
    assert (results, core.faulty) == ([False] * 5 + [True], {})


def miscount(
    monkeypatch: pytest.MonkeyPatch, node: Node, is_broken: Callable[[], object] = lambda: True
) -> None:
    """Makes a node count one more answer in every inner loop."""

    def change(request: Request, reply: Reply) -> None:
        for signed in (reply.report, reply.repeated) if is_broken() else ():
            resign(node, signed, lambda report: setattr(report, "answers", report.answers + 1))

    tamper(monkeypatch, node, change)


def notice_of(node: Node) -> tuple[str, str, str]:
    notice = node.host.round_notice()
    assert notice is not None
    return notice.standing, notice.why, notice.advice


@virtual
@pytest.mark.more
async def test_a_faulty_trusted_node_is_left_out_until_it_computes_correctly(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with community(tmp_path, "abc", "xy") as swarm:
        is_broken = [True]
        miscount(monkeypatch, swarm["a"], lambda: is_broken)
        network = await submitted(swarm, **ROUNDS, hosts_min=1)
        await train(network, 3)
        assert swarm.names([each["peer"] for each in swarm.emitted("referee_faulty")]) == ["a"]
        assert (quarantined(swarm), "a" in counted(swarm)[-1]) == ([], False)
        assert "computes wrongly" in (await network.status()).volunteers.note
        assert notice_of(swarm["a"]) == ("trusted", *notices.REASONS[Notice.FAULTY])
        assert swarm["a"].host.round_notice().reason == Notice.FAULTY
        is_broken.clear()
        await train(network, 7)
        assert (len(swarm.emitted("referee_restored")), "a" in counted(swarm)[-1]) == (1, True)


@virtual
@pytest.mark.more
async def test_a_sole_referee_that_contradicts_everybody_lifts_its_quarantines(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with community(tmp_path) as swarm:
        is_broken = [True]
        miscount(monkeypatch, swarm["a"], lambda: is_broken)
        network = await submitted(swarm, **ROUNDS, hosts_min=1)
        await train(network, 2)
        assert await network.quarantined() == []
        assert unlifted((await swarm.log_of(network.info.network_id)).verdicts) == []
        assert (await network.status()).volunteers.note == notices.DOUBTED
        is_broken.clear()
        slow_down(swarm["a"], 1.0)
        await train(network, 4)
        assert {(await standings(swarm, network))[name] for name in "xyz"} == {"standing"}
        assert not (await network.status()).volunteers.note


@virtual
@pytest.mark.more
async def test_a_quarantined_node_learns_why_and_until_when(tmp_path: Path) -> None:
    async with community(tmp_path, "a", "") as swarm:
        cheat(x := swarm.add("x", ip="9.9.9.1"))
        slow_down(swarm["a"], 1.0)
        network = await submitted(swarm, **ROUNDS, hosts_min=1)
        await train(network, 2)
        neighbour = swarm.add("y", ip="9.9.9.2")
        await train(network, 2)
        lift = f"ask a governor to run `p2pnet quarantine lift {network.name} {x.peer_id}`"
        assert notice_of(x)[:2] == ("quarantined", "it returned a false result")
        assert notice_of(x)[2].endswith(lift)
        assert notice_of(neighbour)[::2] == ("suspended", lift)
        left_s = x.host.round_notice().seconds_left  # type: ignore[union-attr]
        assert left_s == pytest.approx(QUARANTINE_MS / 1000, abs=600)
        await asyncio.sleep(5)
        assert x.host.round_notice().seconds_left == pytest.approx(left_s - 5, abs=0.1)  # type: ignore[union-attr]


@virtual
@pytest.mark.more
async def test_other_software_takes_a_trial_and_loses_nothing_by_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with community(tmp_path, "a", "xy") as swarm:
        x, y, software = swarm["x"], swarm["y"], dict[str, str]()
        own = property(lambda self: software.get(self._swarm.keypair.peer_id, "first"))
        monkeypatch.setattr(RoundTrainer, "software", own)
        miscount(monkeypatch, x, lambda: x.peer_id in software)
        network = await submitted(swarm, **ROUNDS, hosts_min=1)
        await train(network, 2)
        software |= {x.peer_id: "changes results", y.peer_id: "harmless"}
        swarm.events.clear()
        await train(network, 3)
        row = (await rows(swarm, network))["x"]
        assert (row["standing"], row["until_ms"]) == ("standing", None)
        assert set("".join(counted(swarm))) == set("ay")
        assert "gets other results" in row["why"]
        del software[x.peer_id]
        await train(network, 3)
        assert "x" in "".join(counted(swarm))


@virtual
@pytest.mark.more
async def test_software_that_is_declared_after_the_assignment_never_counts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with community(tmp_path, "a", "xy") as swarm:
        invent = lambda report: setattr(report, "software", "mine")  # noqa: E731
        x = swarm["x"]
        tamper(
            monkeypatch,
            x,
            lambda asked, reply: asked.has_standing and resign(x, reply.report, invent),
        )
        await train(await submitted(swarm, **ROUNDS, hosts_min=1))
        assert "x" not in "".join(counted(swarm))
        assert "has not passed a trial" in swarm.emitted("left_out")[0]["reason"]


@virtual
@pytest.mark.more
async def test_a_verifier_that_rounds_differently_once_keeps_its_standing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with community(tmp_path, "a", "xy") as swarm:
        x, y, tasks = swarm["x"], swarm["y"], list[bytes]()

        def diverge(report: pnode_pb2.UpdateReport) -> None:
            tasks.extend({report.start_digest} - {*tasks})
            report.fingerprint, report.loss = "other", 2 * report.loss

        tamper(monkeypatch, x, lambda _, reply: resign(x, reply.repeated, diverge))
        drawn = {y.peer_id: (x.peer_id,), x.peer_id: (y.peer_id,)}
        monkeypatch.setattr(verifier_draw, "draw_verifiers", lambda *_: drawn)
        probations, put = list[int](), Standings.put_on_probation
        note = lambda *args: probations.append(len(tasks)) or put(*args)  # noqa: E731
        monkeypatch.setattr(Standings, "put_on_probation", note)
        await train(await submitted(swarm, **ROUNDS, hosts_min=1), 3)
        assert probations == [2]


def test_with_dropout_other_random_numbers_need_a_trial() -> None:
    for layer, is_admitted in (("ReLU", True), ("Dropout", False)):
        node = SimpleNamespace(type=layer, config={"p": 0.1} if layer == "Dropout" else {})
        builds = Compatibility(cast(Any, SimpleNamespace(nodes=[node])))
        gpu, cpu = (builds.build("v1", each * 16) for each in "ab")
        builds.trusted, builds.declared["x"] = frozenset([gpu]), cpu
        assert builds.is_admitted("x") == is_admitted
        builds.agreed(cpu, gpu)
        assert builds.is_admitted("x")


@pytest.mark.parametrize(("loading", "pool"), [("z", "Txy"), ("yz", "Txyz")])
def test_a_member_that_never_gets_ready_leaves_the_pool_if_most_are(
    loading: str, pool: str
) -> None:
    table = Standings(lambda: 0)
    records = SimpleNamespace(standings=SimpleNamespace(table=table), reputation=None, policy=None)
    records.seats = SimpleNamespace(seat_of=lambda peer: "", is_banned=lambda peer: False)
    hosts = SimpleNamespace(alive="Txyz", is_leaving=lambda _: False, members={})
    network = SimpleNamespace(
        trusted=("T",), hosts=hosts, now=0.0, graph=SimpleNamespace(nodes=(), is_packed=False),
        access=SimpleNamespace(export=ANYONE), parsed_manifest=None, job=None,
    )  # fmt: skip
    core = roster.Roster(cast(Any, network), cast(Any, records))
    core.follow_members()
    for peer in "Txyz":
        core.trust.identified(peer, peer)
        core.by_peer[peer].ready = peer not in loading
        table.grant(peer, peer)
    assert core.pool() == [*"Txyz"]
    network.now = roster.LOADING_S
    assert core.pool() == [*pool]
    core.fast = "Tx"
    assert core.pool() == [*"Tx"]
    core.by_peer["T"].ready = False  # fast volunteers must not be left to verify each other
    assert "y" in core.pool()


@pytest.mark.parametrize(
    ("observed", "advertised", "cpus", "trainers", "verifiers"),
    [
        pytest.param((30, 30, 20), (30, 30, 30), 20, "Txy", "Txy", id="three GPUs"),
        pytest.param((30, 1, 1), (30, 1, 1), 20, "T", "T", id="one GPU"),
        pytest.param((30, 30, 1), (30, 1, 900), 20, "Txy", "Tx", id="claims make no verifier"),
        pytest.param((1, 30, 30), (1, 30, 30), 20, "", "", id="no fast trusted node"),
        pytest.param((0, 30, 30), (30, 30, 30), 20, "", "", id="it is not observed yet"),
        pytest.param((30, 30, 30), (30, 30, 30), 100, "", "", id="enough CPUs"),
        pytest.param((30, 1, 1), (1, 1, 1), 20, "", "", id="slow links"),
    ],
)
def test_fast_machines_work_alone_if_one_is_trusted(
    observed: Any, advertised: Any, cpus: int, trainers: str, verifiers: str
) -> None:
    others = dict.fromkeys(map(str, range(cpus)), 1.0)
    speeds = (dict(zip("Txy", each, strict=True)) | others for each in (observed, advertised))
    assert trainer_slots.fast_machines(next(speeds), next(speeds), "T", 1.0) == (
        [*trainers], [*verifiers]
    )  # fmt: skip


async def job_on(
    path: Path, seconds: dict[str, float], batch_size: int = 4, epochs: int = 6
) -> FedSwarm:
    """Runs a job on machines that need these seconds for a sample. The first is trusted."""
    async with community(path, "a", "".join(seconds)[1:]) as swarm:
        await emulate_rounding(swarm)
        for name, each in seconds.items():
            slow_down(swarm[name], each)
        network = await packed(swarm)
        await network.begin_job(tokens(), epochs=epochs, batch_size=batch_size)
        assert (await ended(network))["state"] == DONE
        return swarm


@virtual
@pytest.mark.more
async def test_a_slow_volunteer_is_not_suspended(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    missed = list[str]()
    monkeypatch.setattr(roster.Roster, "missed", lambda _, group: missed.append(group))
    monkeypatch.setattr("p2pnet.rounds.planning.round_sizes.SEQUENTIAL_STEPS_MIN", 1)
    swarm = await job_on(tmp_path, {**dict.fromkeys("awxy", 1.5), "z": 7.5})
    assert missed == []
    assert Counter("".join(counted(swarm)))["z"] >= 3


@virtual
@pytest.mark.more
async def test_a_slow_trusted_node_does_not_train_alone_with_batches_of_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pnet.rounds.planning.round_sizes.SEQUENTIAL_STEPS_MIN", 1)
    swarm = await job_on(tmp_path, {"a": 4.0, "x": 1.0, "y": 1.0}, batch_size=1, epochs=1)
    assert "xy" in counted(swarm)
    assert "a" not in counted(swarm)


@virtual
@pytest.mark.more
@pytest.mark.parametrize("chats", [True, False])
async def test_a_volunteer_that_is_late_because_it_chats_is_not_at_fault(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, chats: bool
) -> None:
    async with community(tmp_path, "a", "x") as swarm:
        network = await submitted(swarm, **ROUNDS, hosts_min=1)
        await train(network, 2)
        noted = set[str]()
        for kind in ("missed", "interrupted"):
            monkeypatch.setattr(Backoffs, kind, lambda *_, kind=kind: noted.add(kind))
        slow_down(swarm["a"], 0.1)
        slow_down(swarm["x"], 1000.0)
        if chats:
            swarm["x"].host.compute.preempted_at = clock.now()
        await train(network, 2)
        assert noted == {"interrupted" if chats else "missed"}
