"""`status` says whether and how a network is verified, and `check` can be given at submission."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from memory_client import InMemory
from memory_swarm import MemorySwarm
from small_network import SMALL, small_graph

from p2pnet.graph.spec import load_spec
from p2pnet.inspection.verification_status import verification_json
from p2pnet.v1.orchestrator_pb2 import StatusReply
from p2pnet.v1.pnode_pb2 import Location

ROUNDS = {"cut_every": 5, "rounds": {"steps": 5}}


@pytest.mark.parametrize(
    ("spec", "is_replicated", "sentence"),
    [
        ({}, True, "not verified: its hosts are believed"),
        ({"trainable": False}, False, "not verified: it is frozen"),
        ({"check": "auto"}, False, "not verified at present"),
        ({"check": "auto"}, True, "verified: another replica recomputes at least 35% of its steps"),
        ({"check": "all"}, True, "verified: another replica recomputes all of its steps"),
        (ROUNDS, False, "not verified: its hosts are believed"),
        (ROUNDS | {"check": "auto"}, False, "verified: another peer replays at least 5% of"),
    ],
)
def test_sentence(spec: dict[str, Any], is_replicated: bool, sentence: str) -> None:
    reply = StatusReply(locations=[Location(standby=is_replicated)])
    shown = verification_json(reply, small_graph(**spec))
    assert shown["verification"].startswith(sentence)
    assert shown["verified"] == sentence.startswith("verified")
    assert (shown["check"], shown["community"]) == (spec.get("check", "off"), None)


def test_check_replaces_that_of_the_spec() -> None:
    for spec in (SMALL, SMALL | ROUNDS):
        given = load_spec(spec | {"check": "auto"}, overrides={"check": "all"})
        assert given == load_spec(spec | {"check": "all"})


@pytest.mark.runs_on("virtual asyncio")
async def test_swarm_has_none_of_a_communitys_presets(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm, InMemory(swarm, tmp_path) as client:
        network = await client.submit(SMALL)
        history = await swarm.log_of(network.info.network_id)
        assert history.access is None
        assert history.parsed_manifest.any_orchestrator
        assert (await network.graph()).access == small_graph(access={"train": "owner"}).access
