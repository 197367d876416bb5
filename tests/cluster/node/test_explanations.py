"""After a host is killed, `events`, `trace` and `explain` each show it in order."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import pytest
from digits import DIGITS, digits_batches
from swarm import Node, Swarm, until

STEPS = 7  # one snapshot (every 5) before the host dies, and more after


@dataclass
class Scenario:
    """Three nodes: an orchestrator that hosts nothing, a host, and a host that is restarted."""

    swarm: Swarm
    orchestrator: Node
    other: Node
    victim: Node
    vnode: str
    network_id: str
    traced_without: dict[str, Any]


@pytest.fixture(scope="module")
def scenario(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Scenario]:
    with Swarm(tmp_path_factory.mktemp("told")) as swarm:
        (orchestrator,) = swarm.grow(1, "--memory", "0")
        hosts = swarm.grow(2)
        network = orchestrator.client.submit({**DIGITS, "name": "told"})
        place = network.locate()[0]
        vnode = place["vnode"]
        other, victim = sorted(hosts, key=lambda node: node.peer_id == place["peer_id"])
        events = orchestrator.events()
        batches = digits_batches(2 * STEPS)
        for x, y in batches[:STEPS]:
            network.train_step(x, y)
        until(lambda: network.status().committed_step, 30, "the cut is committed")
        victim.kill()
        for x, y in batches[STEPS:]:
            network.train_step(x, y)
        network.finish()
        events.next("placed")
        until(lambda: is_gone(victim, other), 30, "its death is noticed")
        traced = swarm.cli("trace", "told", "--json", node=other)
        assert traced.rc == 0, traced
        swarm.nodes.remove(victim)
        victim.end()
        back = swarm.join(data_dir=victim.data_dir)
        swarm.wait_until_all_see_all()
        yield Scenario(
            swarm, orchestrator, other, back, vnode, network.info.network_id, traced.json
        )


def is_gone(node: Node, seen_by: Node) -> bool:
    rows = seen_by.client.members()
    return [row["state"] for row in rows if row["peer_id"] == node.peer_id] == ["failed"]


def named(events: list[dict[str, Any]], name: str) -> list[dict[str, Any]]:
    return [event for event in events if event["event"] == name]


def test_explain_says_who_moved_a_vnode_and_why(scenario: Scenario) -> None:
    asked = scenario.swarm.cli("explain", f"told/{scenario.vnode}", "--json", node=scenario.other)
    assert asked.rc == 0, asked
    first, *_, last = asked.json["history"]
    assert (first["host"], first["from"], first["epoch"]) == (scenario.victim.peer_id, None, 1)
    assert DIGITS["cut_every"] in first["commits"]
    assert (last["host"], last["epoch"]) == (scenario.other.peer_id, len(asked.json["history"]))
    moves = [row for row in asked.json["history"] if row["from"] == scenario.victim.peer_id]
    assert [row["host"] for row in moves] == [scenario.other.peer_id]
    assert scenario.victim.peer_id[-8:] in moves[0]["reason"]
    for row in asked.json["history"]:
        assert row["orchestrator"] == scenario.orchestrator.peer_id
        assert row["signature_ok"]
        assert row["counts"]
        assert len(row["keepers"]) in (1, 3)
    now = asked.json["now"]
    assert (now["host"], now["committed_step"]) == (scenario.other.peer_id, 2 * STEPS)
    assert len(now["state_digest"]) == 64


def test_explain_works_without_a_node_and_reports_unknown_names(scenario: Scenario) -> None:
    swarm = scenario.swarm
    bootstrap = ("--bootstrap", str(swarm.bootstrap))
    whole = swarm.cli("explain", "told", "--json", *bootstrap)
    assert whole.rc == 0, whole
    kinds = [(row["kind"], row.get("step")) for row in whole.json["history"]]
    assert kinds[0] == ("claim", None)
    assert kinds[-1] == ("commit", 2 * STEPS)
    table = swarm.cli("explain", "told", node=scenario.orchestrator)
    assert scenario.orchestrator.peer_id[-8:] in table.out
    assert "no network 'nobody'" in swarm.cli("explain", "nobody", *bootstrap).sentence()
    assert "no VNode 'fc9'" in swarm.cli("explain", "told/fc9", node=scenario.other).sentence()


def test_trace_has_all_nodes_events_in_causal_order(scenario: Scenario) -> None:
    traced = scenario.traced_without
    assert traced["network_id"] == scenario.network_id
    assert traced["silent"] == [scenario.victim.peer_id]
    assert traced["out_of_order"] == []
    events = traced["events"]
    assert [event["at"] for event in events] == sorted(event["at"] for event in events)
    claims, placings = named(events, "claimed"), named(events, "placed")
    assert [event["epoch"] for event in claims] == list(range(1, len(claims) + 1))
    assert len(claims) >= 2
    for claim in claims:
        allocated = [e for e in named(events, "allocated") if e["epoch"] == claim["epoch"]]
        placed = [e for e in placings if e["epoch"] == claim["epoch"]]
        for event in allocated:
            assert claim["at"] < event["at"]
            assert event["node"] == scenario.other.peer_id
        assert all(event["at"] < placed[0]["at"] for event in allocated if placed)
    failed = named(events, "member_failed")
    assert [event["peer"] for event in failed] == [scenario.victim.peer_id]
    moved = [event for event in named(events, "relocated") if event["vnode"] == scenario.vnode]
    assert [(event["from_host"], event["to_host"]) for event in moved] == [
        (scenario.victim.peer_id, scenario.other.peer_id)
    ]
    assert named(events, "committed")[-1]["step"] == 2 * STEPS
    assert claims[0]["slot"] in [event["slot"] for event in named(events, "log_learned")]


def test_trace_includes_a_restarted_node_and_exports(scenario: Scenario) -> None:
    output = scenario.swarm.directory / "trace.json"
    done = scenario.swarm.cli(
        "trace", "told", "--output", str(output), "--json", node=scenario.orchestrator
    )
    assert done.rc == 0, done
    assert done.json["silent"] == []
    mine = [event for event in done.json["events"] if event["node"] == scenario.victim.peer_id]
    assert [event["epoch"] for event in named(mine, "allocated")] == [1]  # from before the kill
    trace_json = json.loads(output.read_text())
    phases = [record["ph"] for record in trace_json["traceEvents"]]
    assert phases.count("s") == phases.count("f") >= 2
    placing = [r for r in trace_json["traceEvents"] if (r["ph"], r["name"]) == ("X", "placing")]
    assert len(placing) >= 2


def test_events_include_those_before_a_restart(scenario: Scenario) -> None:
    swarm = scenario.swarm
    before = swarm.cli("events", "--json", "--network", "told", node=scenario.victim)
    assert before.rc == 0, before
    assert before.lines[0]["event"] == "allocated"
    output = swarm.cli("events", "--since", "1h", node=scenario.orchestrator)
    assert "claimed" in output.out
    assert f"member_failed   peer …{scenario.victim.peer_id[-8:]}" in output.out
    following = swarm.process(
        "events", "--follow", "--json", "--data-dir", str(scenario.orchestrator.data_dir)
    )
    while (line := following.next_line()) is not None:
        if json.loads(line)["event"] == "following":
            break
    scenario.victim.kill()
    assert following.next_event("member_failed")["peer"] == scenario.victim.peer_id
    refused = swarm.cli("events", "--since", "ago", node=scenario.other)
    assert (refused.rc, refused.out) == (2, "")
    assert "is not a duration" in refused.err
