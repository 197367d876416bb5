"""A host with secondary replicas of VNodes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import pytest
from claims import Log
from memory_wire import keypair_of
from small_network import small_graph
from tenancy_rig import ME, Rig

from p2pnet.graph.memory import vnode_bytes
from p2pnet.log.new_entries import new_claim
from p2pnet.v1 import common_pb2, log_pb2
from p2pnet.vnode.hosting.tenancy_events import Begin, End

GRAPH = small_graph(replicas=2, clip_norm=1.0)
VNODES = GRAPH.vnodes()
SIZES = {vnode: vnode_bytes(GRAPH, vnode) for vnode in VNODES}
HERE = dict.fromkeys(VNODES[:3], ME) | dict.fromkeys(VNODES[3:], "other")
FOLLOWED = dict.fromkeys(VNODES[3:], ME) | dict.fromkeys(VNODES[:3], "other")
PROMOTED = dict.fromkeys(VNODES, ME)


def claim(
    log: Log, placement: Mapping[str, str], followers: Mapping[str, str]
) -> common_pb2.Signed:
    """A decided claim with one secondary replica for each of these VNodes."""
    entry = new_claim(
        log.history,
        keypair_of("boss"),
        log.manifest,
        placement={vnode: keypair_of(name).peer_id for vnode, name in placement.items()},
        standbys={vnode: [keypair_of(name).peer_id] for vnode, name in followers.items()},
        genesis=None if log.history.claims else log_pb2.Genesis(graph=log.graph.to_json()),
    )
    return log.add(entry)


def started(**limits: Any) -> tuple[Rig, Log]:
    log = Log(GRAPH)
    rig = Rig(log, **limits)
    assert ask(rig, log, claim(log, HERE, FOLLOWED), VNODES[3:]) == ""
    return rig, log


def ask(
    rig: Rig, log: Log, signed: common_pb2.Signed, standbys: Sequence[str] = (), **more: Any
) -> str:
    return rig.code(rig.allocate(log, signed, standbys=standbys, **more))


def begins(rig: Rig) -> list[Begin]:
    return [effect for effect in rig.effects if isinstance(effect, Begin)]


def ends(rig: Rig) -> list[End]:
    return [effect for effect in rig.effects if isinstance(effect, End)]


def test_secondary_replica_takes_memory_and_calls_like_the_first() -> None:
    rig, log = started(memory_bytes=sum(SIZES.values()))
    [tenant] = rig.core.tenants()
    assert tenant.vnodes == {vnode: vnode in VNODES[:3] for vnode in VNODES}
    assert tenant.size_bytes == sum(SIZES.values())
    assert {vnode: hosts[1:] for vnode, hosts in begins(rig)[0].offer.replicas.items()} == {
        vnode: (keypair_of(name).peer_id,) for vnode, name in sorted(FOLLOWED.items())
    }
    for vnode in VNODES:
        rig.core.check_call(log.network_id, 1, vnode, rig.now)


def test_host_without_memory_for_its_replicas_refuses() -> None:
    log = Log(GRAPH)
    rig = Rig(log, memory_bytes=sum(SIZES.values()) - 1)
    assert ask(rig, log, claim(log, HERE, FOLLOWED), VNODES[3:]) == "NO_MEMORY"


@pytest.mark.parametrize(
    "standbys", [(), VNODES[4:], (*VNODES[3:], "fc1"), (*VNODES[3:], VNODES[3]), ("fc9",)]
)
def test_replicas_must_match_the_claim(standbys: Sequence[str]) -> None:
    log = Log(GRAPH)
    rig = Rig(log)
    assert ask(rig, log, claim(log, HERE, FOLLOWED), standbys) == "BAD_REQUEST"


def test_host_may_have_only_secondary_replicas() -> None:
    log = Log(GRAPH)
    rig = Rig(log)
    signed = claim(log, dict.fromkeys(VNODES, "other"), dict.fromkeys(VNODES, ME))
    assert ask(rig, log, signed, VNODES) == ""
    assert not any(rig.core.tenants()[0].vnodes.values())
