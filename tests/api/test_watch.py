"""How a watch turns members' states and a network's statuses into events."""

from __future__ import annotations

from p2pnet import MemberFailed, MemberJoined, MemberLeft, VNodeMoved
from p2pnet.api.watch import HostTracker, MemberTracker
from p2pnet.v1.orchestrator_pb2 import Relocation, StatusReply
from p2pnet.v1.pnode_pb2 import Location


def status(host: str, term: int, *moves: tuple[str, int]) -> StatusReply:
    places = [Location(vnode="fc", host=host, term=term), Location(vnode="fc", standby=True)]
    moved = [Relocation(vnode="fc", to_host=to, term=at, reason=f"why {at}") for to, at in moves]
    return StatusReply(name="net", locations=places if host else [], relocations=moved)


def test_a_member_s_state_is_reported_once() -> None:
    members = MemberTracker()
    states = ["failed", "alive", "suspect", "alive", "failed", "left", "alive", "left"]
    changes = [change for state in states for change in members.report("a", "ann", state)]
    kinds = [MemberJoined, MemberFailed, MemberJoined, MemberLeft]
    assert changes == [kind("a", "ann") for kind in kinds]


def test_each_move_is_reported_once_even_if_it_was_undone() -> None:
    hosts = HostTracker(status("a", 2, ("a", 2)))
    later = status("a", 4, ("a", 2), ("b", 3), ("a", 4))
    assert list(hosts.update(later)) == [
        VNodeMoved("net", "fc", "a", "b", "why 3"),
        VNodeMoved("net", "fc", "b", "a", "why 4"),
    ]
    assert not list(hosts.update(later))
    assert not list(hosts.update(status("b", 3, ("a", 2), ("b", 3)))), "a replaced orchestrator"


def test_a_first_host_is_a_move_and_having_none_is_not() -> None:
    hosts = HostTracker(status("", 0))
    assert list(hosts.update(status("a", 1))) == [VNodeMoved("net", "fc", "", "a", "")]
    assert not list(hosts.update(status("", 0)))
