"""The sentences about a community's state, and which of their changes `join` logs."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from communities import GOVERNOR, new_community
from memory_wire import keypair_of

from p2pnet.dashboard.community_status import Observed, status_of
from p2pnet.dashboard.terminal.change_log import DELAY_S_MAX, ChangeLog
from p2pnet.inspection.progress_view import machine_lines
from p2pnet.v1.control_pb2 import FiguresReply, InfoReply
from p2pnet.v1.gossip_pb2 import Capabilities
from p2pnet.v1.orchestrator_pb2 import OverviewReply

TRUSTED = [GOVERNOR.peer_id, keypair_of("b").peer_id, keypair_of("c").peer_id]
COMMUNITY = new_community(TRUSTED)
COST = {"name": "tuned", "download_bytes": 1 << 28, "round_bytes": 1 << 20}
COST |= {"memory_bytes": 1 << 30, "least_memory_bytes": 1 << 30}
DAY_S = 86_400


def overview(step: int = 120, network_id: str = "n", **changes: Any) -> OverviewReply:
    job = {"name": "tuned", "state": "running", "steps": 210, "in_rounds": True}
    job |= {"progress": {"steps_done": step, "seconds_left": 1150}, **changes}
    return OverviewReply(
        jobs=[job | {"step": step, "network_id": network_id}],
        cost=COST, own={"samples": step, "replays": 3}, total={"samples": 4 * step},
    )  # fmt: skip


def doing(activity: str, **figures: Any) -> FiguresReply:
    return FiguresReply(rounds=[{"network_id": "n", "activity": activity}], **figures)


def status(**changes: Any) -> dict[str, Any]:
    offer = Capabilities(memory_bytes=1 << 31, hosting=True)
    seen = Observed(COMMUNITY, offer=offer, online=TRUSTED, overview=overview())
    return status_of(replace(seen, **changes))


SMALL = Capabilities(memory_bytes=1 << 29, hosting=True)
METERED = FiguresReply(
    traffic={"sent_bytes_per_s": 400, "month_bytes": 1 << 30, "month_limit_bytes": 1 << 32}
)
BENCHED = doing("waiting", notice={"why": "it was late", "advice": "wait", "rounds_left": 2})


@pytest.mark.parametrize(
    ("changes", "topic", "words"),
    [
        ({}, "job", "tuned: step 120 of 210 (57%), about 19 min left"),
        ({"overview": OverviewReply()}, "job", "no job is running"),
        ({"overview": overview(state="failed", detail="NaN")}, "job", "tuned, has failed: NaN"),
        ({"overview": None, "online": ()}, "job", "the trusted nodes are offline"),
        ({"online": TRUSTED[:1]}, "job", "2 of the 3 trusted nodes are offline"),
        ({"overview": None, "problem": "they are busy"}, "job", "unknown, since they are busy"),
        ({"figures": doing("training")}, "machine", "trains tuned"),
        ({"figures": doing("verifying")}, "machine", "verifies another machine's update"),
        (
            {"figures": doing("loading"), "info": InfoReply(downloading="9 B have arrived")},
            "machine", "downloads: 9 B have arrived",
        ),
        ({"figures": doing("waiting", paused="on battery")}, "machine", "is paused: on battery"),
        ({"overview": overview(in_rounds=False)}, "machine", "volunteers take no part"),
        (
            {"figures": doing("waiting", notice={"why": "it waits for its turn"})},
            "machine", "this machine waits for its turn",
        ),
        ({"offer": SMALL}, "machine", "waits: it contributes too little memory"),
        ({"offer": SMALL}, "cost", "1.0 GiB of memory; this machine offers 512.0 MiB"),
        ({"figures": BENCHED}, "left_out", "it was late (2 rounds left); wait"),
        ({"figures": BENCHED, "info": InfoReply(peer_id=TRUSTED[0])}, "warning", "it was late"),
        ({"figures": METERED}, "traffic", "400 B/s up, 0 B/s down; 1.0 GiB of 4.0 GiB this month"),
        ({}, "share", "25.00% of the community's training so far: 120 samples, verified 3 updates"),
    ],
)  # fmt: skip
def test_each_state_has_its_sentence(changes: dict[str, Any], topic: str, words: str) -> None:
    assert words in status(**changes)["text"][topic]


def test_each_machine_has_a_row_by_name() -> None:
    ready = Capabilities(memory_bytes=1 << 31, hosting=True)
    offers = {"a": ready, "b": ready, "c": SMALL, "d": Capabilities(paused=True), "e": ready}
    machines = [
        {"peer_id": "a", "activity": "training", "seconds": 75},
        {"peer_id": "b", "activity": "waiting", "why": "others\nare late"},
    ]
    shown = status(
        offers=offers,
        names={"a": "teacher", "b": "pc1", "c": "pc2", "d": "pc3"},
        info=InfoReply(peer_id="b"),
        overview=overview(progress={"steps_done": 150.9, "seconds_left": 99, "machines": machines}),
    )
    assert shown["text"]["job"] == "tuned: step 150 of 210 (71%), about 2 min left"
    assert list(machine_lines(shown["machines"])) == [
        "e          unknown: no trusted node reports on it yet",
        "pc1 (you)  waits: others are late",
        "pc2        waits: it contributes too little memory for tuned",
        "pc3        is paused",
        "teacher    trains (1 min so far)",
    ]


def test_a_newcomer_on_trial_is_not_called_left_out() -> None:
    figures = doing("waiting", notice={"reason": "FIRST_UPDATE", "why": "it is on trial"})
    text = status(figures=figures)["text"]
    assert (text["machine"], "left_out" in text) == ("this machine waits: it is on trial", False)


def test_a_client_without_a_node_is_told_nothing_about_its_machine() -> None:
    assert list(status(offer=None)["text"]) == ["job", "cost"]


def test_the_cost_comes_first_and_what_is_new_is_logged_at_once() -> None:
    log = ChangeLog()
    assert list(log.changes(status(), 0)) == ["cost", "job", "machine", "share"]
    assert log.changes(status(overview=overview(121)), 1) == {}
    assert list(log.changes(status(figures=BENCHED), 2)) == ["machine", "left_out"]
    assert log.changes(status(figures=doing("training")), 3) == {
        "machine": "this machine trains tuned", "left_out": "no longer",
    }  # fmt: skip
    later = status(overview=overview(150), figures=doing("training"))
    assert list(log.changes(later, 4)) == ["job", "share"]


def test_work_after_an_outage_is_logged_at_once() -> None:
    log, training = ChangeLog(), status(figures=doing("training"))
    log.changes(training, 0)
    log.changes(status(overview=None, online=()), 1)
    assert log.changes(training, 2)["machine"] == "this machine trains tuned"


def test_a_day_of_short_rounds_takes_few_lines_and_the_last_one_is_true() -> None:
    log, lines = ChangeLog(), []
    states = [status(figures=doing(each)) for each in ("training", "verifying", "waiting")]
    for turn in range(DAY_S // 20):
        lines += log.changes(states[turn % 3], 20 * turn).values()
    assert len(lines) < 40
    for state in states[:2]:  # one of them differs from the last line
        lines += log.changes(state, DAY_S + DELAY_S_MAX * (1 + states.index(state))).values()
    assert lines[-1] == states[1]["text"]["machine"]
