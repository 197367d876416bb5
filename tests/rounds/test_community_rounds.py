"""Jobs in a community: strangers gain standing and train, and those who cheat gain nothing."""

from __future__ import annotations

import asyncio
from collections import Counter
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from community_rounds import (
    Reply,
    Request,
    cheat,
    community,
    counted,
    once,
    quarantined,
    resign,
    rows,
    standings,
    start_job,
    tamper,
    train,
    trainers,
)
from job_swarm import User, ended, submitted
from memory_swarm import Node
from memory_wire import keypair_of
from packed_rounds import data as tokens
from packed_rounds import packed, slow_down
from round_jobs import ROUNDS, assert_job_succeeds
from rounding_emulation import emulate_rounding
from scale import first

from p2pnet import AsyncNetwork
from p2pnet.errors import NotFoundError, RefusedError, UsageError
from p2pnet.hops.refusals import BAD_REQUEST, NO_MEMORY
from p2pnet.log.entries import parse_entry
from p2pnet.log.jobs import DONE, FAILED
from p2pnet.orchestrator.controller_events import MemberJoined
from p2pnet.rounds.community.orchestrator import (
    coordinator,
    notices,
    update_collector,
    verification_task,
    verifier_draw,
)
from p2pnet.rounds.community.orchestrator.polls import Polls
from p2pnet.rounds.rounds import ROUND_STALL_S
from p2pnet.rounds.timings import POLL_LEASE_S
from p2pnet.v1 import orchestrator_pb2, pnode_pb2

pytestmark = pytest.mark.runs_on("virtual asyncio")

OWNER = keypair_of("owner")


@pytest.mark.more
async def test_volunteers_gain_standing_and_talk_only_to_trusted_nodes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with community(tmp_path, "ab") as swarm:
        asked: list[Request] = []
        tamper(monkeypatch, swarm["x"], lambda request, _: asked.append(request))
        network = await start_job(swarm)
        await assert_job_succeeds(swarm, network)
        assert (len(counted(swarm)), trainers(swarm)) == (5, "abxyz")
        assert await standings(swarm, network) == {
            **dict.fromkeys("ab", "trusted"), **dict.fromkeys("xyz", "standing")
        }  # fmt: skip
        assert not any(
            each.reports or each.over or each.inspect or each.keep_work for each in asked
        )
        assert not any(each.replay.update.digest or each.replay.loss for each in asked)
        log = await swarm.log_of(network.info.network_id)
        for entry in map(parse_entry, log.entries):
            for ref in entry.commit.states.values():
                assert sorted(swarm.names(ref.holders)) == ["a", "b"]
        credits = {swarm.names([row["peer_id"]])[0]: row for row in await network.credits()}
        updates = Counter("".join(counted(swarm)))
        assert {name: row["updates"] for name, row in credits.items()} == updates
        replays = sum(1 + updates[name] for name in "xyz")  # with their trials
        assert sum(row["replays"] for row in credits.values()) == replays
        cost = (await network.status()).volunteers
        assert cost.trained_samples == sum(row["samples"] for row in credits.values())
        assert cost.verified_samples == sum(1 + credits[name]["samples"] for name in "xyz")


@pytest.mark.more
async def test_volunteers_keep_no_states_or_updates_after_a_job(tmp_path: Path) -> None:
    async with community(tmp_path, "a", "xy") as swarm:
        network = await submitted(swarm, **ROUNDS, hosts_min=1)
        await train(network, 2)
        await swarm["x"].host._worker.close()  # type: ignore[union-attr]
        await asyncio.sleep(POLL_LEASE_S + 1)
        for name in "xy":
            kept = swarm[name].blobs.local.retention._blobs.values()
            assert not [blob for blob in kept if network.info.network_id in blob.networks]


@pytest.mark.more
async def test_a_volunteer_that_loads_for_several_rounds_joins(tmp_path: Path) -> None:
    async with community(tmp_path, "a", "x") as swarm:
        slow_down(swarm["a"], 1.0)
        swarm["x"].host.compute.warm = once(partial(asyncio.sleep, 45))  # type: ignore[method-assign]
        network = await packed(swarm)
        await network.begin_job(tokens(), epochs=2, batch_size=2)
        assert (await ended(network))["state"] == DONE
        assert (counted(swarm)[:2], trainers(swarm)) == (["a", "a"], "ax")


@pytest.mark.more
async def test_another_trusted_node_aggregates_if_the_orchestrator_cannot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise RefusedError("it has no memory", code=NO_MEMORY)

    async with community(tmp_path, "ab", "x") as swarm:
        tamper(monkeypatch, swarm["a"], refuse)
        await train(await submitted(swarm, **ROUNDS, hosts_min=1), 2)
        assert trainers(swarm) == "bx"


@pytest.mark.more
async def test_a_job_survives_deaths_in_the_middle_of_rounds(tmp_path: Path) -> None:
    async with community(tmp_path, "abc", "xy") as swarm:
        network = await start_job(swarm)
        for name, begun in (("x", 2), ("a", 3)):
            while len(swarm.emitted("round_begun")) < begun:  # noqa: ASYNC110
                await asyncio.sleep(0.001)
            swarm.kill(swarm[name].peer_id)
        await assert_job_succeeds(swarm, network)
        assert (counted(swarm)[-1], quarantined(swarm)) == ("bcy", [])
        assert sorted(swarm.names([e["peer"] for e in swarm.emitted("standing_gained")])) == [
            "x",
            "y",
        ]


async def test_an_oversized_update_is_not_held_wherever_it_is(tmp_path: Path) -> None:
    async with community(tmp_path, "a", "x") as swarm:
        network_id, blobs = "0" * 32, swarm["a"].blobs
        for holder in "xa":
            ref = await swarm[holder].blobs.store(bytes(101), network_id, (), "")
            with pytest.raises(RefusedError, match=r"lost|limit"):
                await blobs.hold(ref, network_id, bytes_max=100)
        await blobs.hold(ref, network_id, bytes_max=101)


@pytest.mark.more
async def test_a_crowd_of_idle_members_causes_no_more_scans(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    scans: list[None] = []
    for name in ("send", "deadline"):
        scan = getattr(Polls, name)
        monkeypatch.setattr(Polls, name, lambda *args, f=scan: scans.append(None) or f(*args))
    async with community(tmp_path, "a", "xy") as swarm:
        network = await submitted(swarm, **ROUNDS, hosts_min=1)
        controller = swarm["a"].orchestrator._networks[network.info.network_id]
        for number in range(300):
            controller.feed(MemberJoined(keypair_of(f"absent {number}").peer_id, None))
        began = asyncio.get_running_loop().time()
        await train(network)
        seconds = asyncio.get_running_loop().time() - began
        assert trainers(swarm) == "axy"
        assert len(scans) < 100 + 4 * seconds / coordinator.BATCH_EVERY_S


async def test_a_trusted_node_trains_alone(tmp_path: Path) -> None:
    async with community(tmp_path, "a", "") as swarm:
        await assert_job_succeeds(swarm, await start_job(swarm))


@pytest.mark.parametrize("when", first(["with-standing", "always"]))
async def test_false_updates_never_count(tmp_path: Path, when: str) -> None:
    async with community(tmp_path) as swarm:
        cheat(swarm["x"], when)
        network = await start_job(swarm)
        await assert_job_succeeds(swarm, network)
        assert quarantined(swarm) == ["x"]
        assert trainers(swarm) == "ayz"
        (row,) = await network.quarantined()
        assert (row["peer_id"], row["times"]) == (swarm["x"].peer_id, 1)


@pytest.mark.more
async def test_a_language_model_trains_every_sample_once(tmp_path: Path) -> None:
    async with community(tmp_path, verifiers=2) as swarm:
        cheat(swarm["x"], "with-standing")
        network = await packed(swarm)
        await network.begin_job(tokens(), epochs=2, batch_size=4)
        assert (await ended(network))["state"] == DONE
        assert (quarantined(swarm), trainers(swarm)) == (["x"], "ayz")
        assert (await network.status()).volunteers.trained_samples == 96


@pytest.mark.more
async def test_a_subnet_has_one_standing_and_loses_it_for_all_networks(tmp_path: Path) -> None:
    async with community(tmp_path, "abc", "") as swarm:
        cheat(swarm.add("x", ip="9.9.9.1"), "with-standing")
        swarm.add("y", ip="9.9.8.1"), swarm.add("z", ip="9.9.8.2")
        network = await start_job(swarm)
        await ended(network)
        assert not any("yz" in names for names in counted(swarm))
        assert {(await standings(swarm, network))[name] for name in "yz"} == {"standing", "none"}

        for name in "ax":
            swarm.kill(swarm[name].peer_id)
        swarm.add("w", ip="9.9.9.2")
        await asyncio.sleep(60)
        swarm.events.clear()
        await train(network, 2)
        assert not swarm.emitted("standing_gained"), "the new orchestrator knows y or z"
        assert not any("w" in names for names in counted(swarm))
        assert "subnet has lost" in (await rows(swarm, network))["w"]["why"]

        with pytest.raises(UsageError, match="only a governor"):
            await AsyncNetwork(User(swarm, "w"), network.info).pardon(swarm["x"].peer_id)
        lift = orchestrator_pb2.StandingsRequest(lift=swarm["x"].peer_id)
        assert (await swarm.ask("b", lift, by="w")).HasField("refusal")
        await network.pardon(swarm["x"].peer_id)
        with pytest.raises(NotFoundError):
            await network.pardon(swarm["x"].peer_id)
        await train(network, 2)
        assert "w" in counted(swarm)[-1]


@pytest.mark.more
async def test_an_invented_fingerprint_costs_the_standing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with community(tmp_path) as swarm:
        x = swarm["x"]
        cheat(x, "with-standing")
        invent = lambda report: setattr(report, "fingerprint", "mine")  # noqa: E731
        tamper(monkeypatch, x, lambda _, reply: resign(x, reply.report, invent))
        network = await start_job(swarm)
        await assert_job_succeeds(swarm, network)
        row = (await rows(swarm, network))["x"]
        assert (quarantined(swarm), await network.quarantined()) == ([], []), "without blame"
        assert (row["standing"], bool(row["until_ms"])) == ("newcomer", True)
        reasons = [e["reason"] for e in swarm.emitted("repeated") if e["peer"] == x.peer_id]
        assert set(reasons[1:]) == {verification_task.NOT_REPRODUCED}
        assert (reasons[0], trainers(swarm)) == ("", "ayz"), "it has passed only its trial"


@pytest.mark.more
async def test_machines_that_round_differently_agree(tmp_path: Path) -> None:
    async with community(tmp_path, verifiers=2) as swarm:
        await emulate_rounding(swarm, x="exact")
        await assert_job_succeeds(swarm, await start_job(swarm))
        assert trainers(swarm) == "axyz"
        assert not any(event["reason"] for event in swarm.emitted("repeated"))


def _stalls(node: Node, request: Request, reply: Reply) -> None:
    reply.ClearField("report")


def _withholds(node: Node, request: Request, reply: Reply) -> None:
    resign(node, reply.report, lambda report: setattr(report.update, "digest", bytes(32)))


def _chooses_its_share(node: Node, request: Request, reply: Reply) -> None:
    resign(node, reply.report, lambda report: setattr(report, "samples", report.samples + 1))


def _overflows(node: Node, request: Request, reply: Reply) -> None:
    resign(node, reply.report, lambda report: setattr(report, "loss", 1e308))


def _fails(node: Node, request: Request, reply: Reply) -> None:
    if request.samples:
        raise RefusedError("the weights are not finite", code=BAD_REQUEST)


@pytest.mark.parametrize(
    ("fault", "why"),
    [
        (_stalls, "is late"),
        (_withholds, update_collector.WITHHELD),
        (_chooses_its_share, "wrong share"),
        (_overflows, "impossible"),
        (_fails, "not finite"),
    ],
)
@pytest.mark.more
async def test_a_majority_that_does_not_deliver_stops_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: Any, why: str
) -> None:
    def after_its_trial(node: Node, request: Request, reply: Reply) -> None:
        if request.has_standing:
            fault(node, request, reply)

    async with community(tmp_path, "a", "xy") as swarm:
        for node in (swarm["x"], swarm["y"]):
            tamper(monkeypatch, node, partial(after_its_trial, node))
        async with asyncio.timeout(ROUND_STALL_S / 3):
            await assert_job_succeeds(swarm, await start_job(swarm))
        assert set(counted(swarm)) == {"a"}
        assert all(why in event["reason"] for event in swarm.emitted("left_out"))
        assert 0 < len(swarm.emitted("left_out")) <= 4, "they sit out more and more rounds"


@pytest.mark.parametrize("fault", ["stalls", "echoes"])
@pytest.mark.more
async def test_a_bad_verifier_costs_the_author_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    async with community(tmp_path) as swarm:
        x = swarm["x"]

        def guess(
            report: pnode_pb2.UpdateReport,
        ) -> None:  # an update that it has, of other samples
            report.update.CopyFrom(own[-1].update)

        def change(request: Request, reply: Reply) -> None:
            if reply.report.payload:
                own.append(pnode_pb2.UpdateReport.FromString(reply.report.payload))
            if fault == "stalls":
                reply.ClearField("repeated")
            resign(x, reply.repeated, guess)

        own: list[pnode_pb2.UpdateReport] = []
        tamper(monkeypatch, x, change)
        ring = {"y": "x", "z": "y", "x": "z"}
        ids = {swarm[author].peer_id: (swarm[by].peer_id,) for author, by in ring.items()}
        monkeypatch.setattr(verifier_draw, "draw_verifiers", lambda *_: ids)
        await assert_job_succeeds(swarm, await start_job(swarm))
        assert {"y", "z"} <= set(trainers(swarm))
        assert not [e for e in swarm.emitted("left_out") if e["peer"] != x.peer_id]
        assert quarantined(swarm) == ["x"] * (fault == "echoes")


@pytest.mark.more
async def test_sampling_verifies_less_and_catches_a_cheater(tmp_path: Path) -> None:
    async with community(tmp_path, check="auto") as swarm:
        network = await submitted(swarm, **ROUNDS, hosts_min=1)
        await train(network, 14)
        cost = (await network.status()).volunteers
        assert 0 < cost.verified_samples < 0.4 * cost.trained_samples
        assert not any(event["reason"] for event in swarm.emitted("repeated"))
        cheat(swarm["x"])
        swarm["a"].orchestrator._verifier.reputation.rate = lambda peer: 0.999  # type: ignore[union-attr]
        await train(network, 3)
        assert quarantined(swarm) == ["x"]


@pytest.mark.more
async def test_only_trusted_nodes_train_what_may_not_be_exported(tmp_path: Path) -> None:
    async with community(tmp_path, "ab", access={"export": "owner"}) as swarm:
        network = await start_job(swarm)
        assert (await ended(network))["state"] == DONE
        assert set(counted(swarm)) == {"ab"}
        assert (await network.status()).volunteers.note == notices.NO_VOLUNTEERS


@pytest.mark.more
async def test_a_job_fails_if_it_fails_on_the_trusted_nodes(tmp_path: Path) -> None:
    async with community(tmp_path) as swarm:
        network = await start_job(swarm, lr=1e30)
        assert (await ended(network))["state"] == FAILED
        assert quarantined(swarm) == []
