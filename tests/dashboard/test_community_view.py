"""A community's view model: safe commands, readable proposals, and who is credited."""

from __future__ import annotations

import json
import math
from typing import Any

import pytest
from communities import GOVERNOR, new_community

from p2pnet.dashboard import community_view
from p2pnet.dashboard.community_view import CONTRIBUTORS_MAX


@pytest.mark.parametrize("name", ["two words", "a;reboot", "$(x)", "--json", "a@1", "a'b"])
def test_commands_to_copy_never_contain_a_name_that_a_shell_would_interpret(name: str) -> None:
    community = new_community([GOVERNOR.peer_id], name=name)
    assert community_view.name_in_commands(community) == community.community_id
    plain = new_community([GOVERNOR.peer_id], name="bücher-1.0")
    assert community_view.name_in_commands(plain) == "bücher-1.0"


def release(network_id: str, loss: float = 0.5) -> dict[str, Any]:
    return {
        "name": "tuned", "network_id": network_id, "of": "trained", "step": 4, "model_digest": "",
        "score": {"loss": loss, "accuracy": None},
    }  # fmt: skip


def proposal(**changes: tuple[object, object]) -> dict[str, Any]:
    keys = "id decision why proposer lapses_at_ms signatures missing objections"
    others = dict.fromkeys([*keys.split(), "title", "displaces", "accumulates_for"])
    rows = {term: {"is": was, "would_be": now} for term, (was, now) in changes.items()}
    return community_view.proposal_of(others | {"changes": rows, "names": {"B": "bob"}})


def test_a_proposal_shows_every_change_once() -> None:
    shown = proposal(
        datasets=(["a", "b"], ["b", "c"]), trusted=(["A"], ["A", "B"]),
        release=(release("old"), release("new")), networks=(["old"], ["new"]),
    )  # fmt: skip
    assert (shown["added_data"], shown["removed_data"]) == (["c"], ["a"])
    assert (shown["release"]["name"], shown["release"]["loss"]) == ("tuned", 0.5)
    assert shown["others"] == ["add the trusted node bob (B)"]


def test_a_release_does_not_hide_another_network() -> None:
    shown = proposal(release=(None, release("new")), networks=([], ["new", "smuggled"]))
    assert "networks + smuggled" in shown["others"]


@pytest.mark.parametrize("loss", [math.nan, math.inf])
def test_a_score_that_json_cannot_hold_is_absent(loss: float) -> None:
    assert '"loss": null' in json.dumps(community_view.release_of(release("new", loss)))


def credit(peer_id: str, **counts: int) -> dict[str, Any]:
    usual = {"steps": 1, "flops_per_sample": 1, "samples": 0, "replays": 0}
    return {"peer_id": peer_id, "name": None, **usual, **counts}


def test_trainers_are_ranked_by_their_samples() -> None:
    credits = [credit("a", samples=20), credit("b", samples=60, replays=2)]
    rows = community_view.trainers_of([*credits, credit("host")], "a")["rows"]
    assert [(row["id"], row["share"], row["replays"]) for row in rows] == [
        ("b", 0.75, 2), ("a", 0.25, 0), ("host", 0, 0),
    ]  # fmt: skip


def test_this_node_is_listed_however_little_it_has_done() -> None:
    credits = [credit(f"{n}", flops_per_sample=n) for n in range(2 * CONTRIBUTORS_MAX)]
    shown = community_view.trainers_of(credits, "0")
    assert (len(shown["rows"]), shown["count"]) == (CONTRIBUTORS_MAX + 1, len(credits))
    assert (shown["rows"][-1]["id"], shown["in_rounds"]) == ("0", False)


def test_a_contributor_of_data_can_opt_out() -> None:
    found = {
        owner: {"owner": owner, "name": "facts", "samples": 3, "size_bytes": 9}
        for owner in ("named", "shy", "away")
    }
    nodes, names = {"named": "N", "shy": "S"}, {"N": "Ann", "S": ""}
    shown = community_view.datasets_of([*found, "lost"], found, nodes, names)
    assert [row and row["by"] for row in shown.values()] == [
        {"id": "N", "name": "Ann"}, None, {"id": "away", "name": ""}, None,
    ]  # fmt: skip
    assert shown["lost"] is None
