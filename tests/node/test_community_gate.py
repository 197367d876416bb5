"""Every call is classified, as the manual says, and the gate admits only the callers in its row."""

import re
from importlib import import_module
from pathlib import Path

import pytest
from communities import GOVERNOR, new_community
from dht_samples import keypair

from p2pnet.base.clock import wall_ms
from p2pnet.errors import RefusedError
from p2pnet.hops.refusals import NOT_HOSTED
from p2pnet.net.rpc.methods import Caller
from p2pnet.node.community.gate import CALLS, READS, ROUTES, CommunityGate, Who
from p2pnet.records.community import Community
from p2pnet.records.credentials import issue
from p2pnet.records.policy import SWARM_POLICY
from p2pnet.v1 import vnode_pb2

ROOT = Path(__file__).parents[2]
TRUSTED, HOST, VOLUNTEER, STRANGER = (keypair(n).peer_id for n in range(4))
CLUB = new_community([TRUSTED, keypair(9).peer_id])
CALLERS = {
    "user": (STRANGER, "me"),
    "trusted": (keypair(9).peer_id,),
    "governor": (STRANGER, GOVERNOR.peer_id),
    "host": (keypair(8).peer_id,),
    "stranger": (STRANGER,),
}


def credentials_of(peer_id):
    """Everybody shows a credential, but only hosts have a governor's."""
    authority = GOVERNOR if peer_id in (HOST, *CALLERS["host"]) else keypair(3)
    return [issue(authority, peer_id, wall_ms(), 10**9).SerializeToString()]


def admitted(me, name, community=CLUB, has_runtime=True):
    gate = CommunityGate(me, lambda: community or SWARM_POLICY, credentials_of, lambda: has_runtime)
    found = set()
    for who, proven in CALLERS.items():
        first, *also = (me if peer_id == "me" else peer_id for peer_id in proven)
        if not gate.why_refused(community, name, Caller(first, 1.0, also=tuple(also))):
            found.add(who)
    return found


def test_every_method_and_kind_of_hop_is_classified():
    files = [
        import_module(f"p2pnet.v1.{file.stem}_pb2").DESCRIPTOR
        for file in (ROOT / "proto/p2pnet/v1").glob("*.proto")
    ]
    methods = [
        f"{name}/{method.name}"
        for file in files
        for name, service in file.services_by_name.items()
        for method in service.methods
        if name != "Control"  # a socket that only the node's user can open
    ]
    heads = vnode_pb2.HopFrame.DESCRIPTOR.oneofs_by_name["head"].fields
    hops = [f"VNode/Hops:{head.name}" for head in heads if head.name != "reply"]
    assert sorted(name for name in CALLS if name[0] != "/") == sorted([*methods, *hops])


def test_the_manual_has_the_same_table():
    text = (ROOT / "docs/swarm/permissions.md").read_text().split("| callers | effect | calls |")[1]
    text = text.split("\n\n")[0]
    listed = [
        (name, (effect, {word.split()[0].upper() for word in who.split(", ")}, bool(mark)))
        for who, effect, calls in re.findall(r"^\| (.+?) \| (\w+) \| (.+) \|$", text, re.M)
        for name, mark in re.findall(r"`(\S+)`(†?)", calls)
    ]
    assert sorted(listed) == [
        (name, (rule.effect, set(rule.callers.name.split("|")), rule.has_manifest))
        for name, rule in sorted(CALLS.items())
    ]


def test_whatever_anyone_may_call_only_routes_or_reads():
    assert {rule.effect for rule in CALLS.values() if Who.ANYONE in rule.callers} == {ROUTES, READS}


@pytest.mark.parametrize(
    ("name", "others"),
    [
        ("PNode/Round", set()),
        ("Orchestrator/Submit", {"governor"}),
        ("Orchestrator/Report", {"host"}),
        ("Blob/Put", {"governor", "host"}),
        ("VNode/Hops:forward", {"governor", "host", "stranger"}),
    ],
)
def test_only_hosts_work_for_others_than_trusted_nodes_and_their_user(name, others):
    assert admitted(TRUSTED, name) == admitted(HOST, name) == {"user", "trusted", *others}
    assert admitted(VOLUNTEER, name) == {"user", "trusted"}
    assert admitted(TRUSTED, name, Community(CLUB.community_id)) == {"user"}


def test_an_unclassified_call_is_refused():
    assert admitted(TRUSTED, "PNode/Unheard") == set()


def test_strangers_do_not_make_an_idle_member_load_the_runtime():
    assert admitted(VOLUNTEER, "LogReplica/ListLogs") == set(CALLERS)
    assert admitted(VOLUNTEER, "LogReplica/ListLogs", has_runtime=False) == {"user", "trusted"}
    assert admitted(VOLUNTEER, "Bandwidth/Echo", has_runtime=False) == set(CALLERS)
    assert admitted(TRUSTED, "LogReplica/ListLogs", has_runtime=False) == set(CALLERS)


def test_only_hosts_may_send_hops_for_a_network_that_is_not_hosted_yet():
    request, stranger = vnode_pb2.ForwardRequest(), Caller(STRANGER, 1.0)
    gate = CommunityGate(TRUSTED, lambda: CLUB, credentials_of)
    gate.check_hop(request, stranger, True)
    gate.check_hop(request, Caller(HOST, 1.0), False)
    with pytest.raises(RefusedError) as refused:
        gate.check_hop(request, stranger, False)
    assert refused.value.code == NOT_HOSTED
    CommunityGate(TRUSTED, lambda: SWARM_POLICY, credentials_of).check_hop(request, stranger, False)
