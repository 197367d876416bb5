"""The text and JSON of `p2pnet top`."""

from __future__ import annotations

from typing import Any

from sample_view_model import GONE, NET, VIEW, A, B, member

from p2pnet.dashboard.terminal import swarm


def test_a_network_shows_curves_remarks_and_vnodes() -> None:
    (network,) = swarm.networks(VIEW)
    assert network.line == "digits  training, step 1,204  loss 0.5 █▆▅  accuracy 0.75 ▃▅▇"
    assert network.remarks == [
        f"Orchestrated by {swarm.short(A)}; committed up to step 1,200; 3.0 KiB/s between hosts",
        "it waits for a host",
        f"{swarm.short(B)} returned a wrong result in step 7, and is in quarantine until step 99",
    ]
    assert network.vnodes == {
        "fc1": f"fc1   {swarm.short(A)}  Linear",
        "act1": f"act1  {swarm.short(B)} and 1 more  ReLU",
        "loss": "loss  its host is gone  MSELoss",
    }


def test_networks_in_training_come_first_with_their_scores() -> None:
    scores = {
        "scores": [(9, 0.5, 0.75), (18, 0.625, None)],
        "best": 9,
        "export": "p2pnet export it",
    }
    other = {f"{part}/other": VIEW[f"{part}/{NET}"] for part in ("graph", "steps")}
    ready = {**VIEW[f"network/{NET}"], "state": "ready"}
    view_model = {**VIEW, **other, "network/other": ready, "networks": ["other", NET]}
    view_model[f"network/{NET}"] = {**VIEW[f"network/{NET}"], "training": scores}
    first, last = swarm.networks(view_model)
    assert (first.network_id, last.network_id) == (NET, "other")
    assert first.remarks[1:3] == [
        "Validation after step 18: loss 0.625; best after step 9",
        "Its best weights: p2pnet export it",
    ]
    result = {network["network_id"]: network for network in swarm.snapshot(view_model)["networks"]}
    assert (result[NET]["best"], result["other"]["best"]) == (9, None)
    assert result[NET]["scores"][0] == {"step": 9, "loss": 0.5, "accuracy": 0.75}


def test_parts_that_have_not_arrived_are_omitted() -> None:
    early = {name: part for name, part in VIEW.items() if name != f"graph/{NET}"}
    assert swarm.networks(early) == []
    assert swarm.networks({}) == swarm.members({}) == swarm.events({}) == []
    assert swarm.headline({}) == "Connecting to the node…"
    assert "does not answer" in swarm.headline({**VIEW, "trouble": "it is gone"})


def test_a_sparkline_is_short_and_ends_with_the_last_value() -> None:
    steps = [(step, 1000.0 - step, None) for step in range(1000)]
    (network,) = swarm.networks({**VIEW, f"steps/{NET}": steps})
    assert network.line.endswith("  loss 1 " + "█▇▆▅▅▄▃▂▁▁")
    steps = [(1, 3.0, None), (2, 2.0, None), (3, 900.0, None), (4, 1.0, None)]
    (network,) = swarm.networks({**VIEW, f"steps/{NET}": steps})
    assert network.line.endswith("  loss 1 " + "█▆█▃"), "one bad point flattens nothing"
    (network,) = swarm.networks({**VIEW, f"steps/{NET}": [(1, 0.0, None), (2, None, None)]})
    assert network.line.endswith("  loss 0 ▁")


def test_members_and_events_are_lines() -> None:
    assert swarm.members(VIEW) == [
        f"{swarm.short(A)} (you)  alive    directly                 1 VNode, 2.0 MiB",
        f"{swarm.short(B)}        paused   through relays    12 ms",
        f"{swarm.short(GONE)}        failed",
    ]
    crowd = [member(A)] * (swarm.MEMBERS_SHOWN + 1000)
    assert swarm.members({"members": crowd})[-1] == "and 1,000 more"
    assert [line[10:] for line in swarm.events(VIEW)] == ["the last", "the first"]


def test_a_history_shows_each_entry_and_its_orchestrator() -> None:
    row = {"epoch": 2, "what": "On …x: submitted", "by": "…y", "commits": 2, "last_commit": 1000}
    ended = {"epoch": None, "what": "The network was ended", "by": "…z", "commits": 0}
    assert swarm.history({"rows": [ended, row]}) == [
        "The network was ended",
        "    by …z",
        "On …x: submitted",
        "    claim 2, by …y; 2 commits, the last of step 1,000",
    ]


def test_json_uses_the_same_keys_as_other_commands() -> None:
    result = swarm.snapshot(VIEW)
    assert result["members"][1] == {
        "name": "",
        "peer_id": B, "state": "alive", "reach": "relayed", "round_trip_s": 0.012, "vnodes": 0,
        "paused": True,
    }  # fmt: skip
    (network,) = result["networks"]
    assert network["vnodes"][1] == {
        "vnode": "act1", "type": "ReLU", "peer_id": B, "standbys": [A],
    }  # fmt: skip
    assert network["steps"][0] == {"step": 1, "loss": 1.0, "accuracy": 0.25}
    assert network["traffic"][0] == {"from": "fc1", "to": "act1", "bytes_per_s": 2048.0}
    assert result["events"][0]["text"] == "the first"
    assert result["today"] == {"steps": 3}


def test_the_view_is_complete_once_each_network_has_answered_or_failed() -> None:
    assert swarm.is_complete(VIEW)
    silent: dict[str, Any] = {name: part for name, part in VIEW.items() if name != f"steps/{NET}"}
    assert not swarm.is_complete(silent)
    silent[f"network/{NET}"] = {**silent[f"network/{NET}"], "state": "no orchestrator"}
    assert swarm.is_complete(silent)
    assert not swarm.is_complete({"members": [member(A)]})


def test_a_grpo_job_shows_its_reward() -> None:
    rollouts = [(4, 0.25, 12, 0.5), (8, 0.5, 6, 0.25)]
    training = {"rollouts": rollouts, "scores": [(8, 0.25, None)], "best": 8, "export": ""}
    name = f"network/{NET}"
    (network,) = swarm.networks({**VIEW, name: {**VIEW[name], "training": training}})
    assert network.line.endswith("reward 0.5 ▃▅  6.0 tokens a reply, 25% without signal")
    assert "Validation after step 8: reward 0.75; best after step 8" in network.remarks
