"""A community's charter decides who is trusted, and which networks belong to it."""

from dataclasses import replace

import pytest
from communities import GOVERNOR, amended, new_community

from p2pnet.base.keys import MANIFEST, KeyPair
from p2pnet.errors import MalformedError
from p2pnet.records.community import Community
from p2pnet.records.credentials import issue
from p2pnet.records.manifest import open_manifest
from p2pnet.records.policy import SWARM_POLICY, open_policy
from p2pnet.v1.gossip_pb2 import MemberRecord
from p2pnet.v1.records_pb2 import Manifest

STRANGER = KeyPair.from_seed(b"s" * 32)
NODES = sorted(KeyPair.from_seed(bytes([number]) * 32).peer_id for number in range(10))
CLUB = new_community(NODES[:2])


def manifest(owner=GOVERNOR, **fields):
    fields = {"community": CLUB.community_id, "orchestrators": NODES[:2], **fields}
    body = Manifest(owner=owner.public_key, name="net", spec_digest=bytes(32), **fields)
    return owner.sign(MANIFEST, body.SerializeToString(deterministic=True))


def test_only_governors_networks_that_name_the_community_belong_to_it():
    assert CLUB.why_excluded(manifest()) == ""
    assert "net is not one of them" in CLUB.why_excluded(manifest(STRANGER))
    assert "net is not one of them" in CLUB.why_excluded(manifest(community=""))
    assert "net is not one of them" in CLUB.why_excluded(manifest(community="0" * 32))


def test_nothing_is_trusted_until_the_charter_is_found():
    unknown = Community(CLUB.community_id)
    assert "has not been found yet" in unknown.why_excluded(manifest())
    assert not unknown.may_compute(NODES[0], (), 0)


def test_hosts_need_trust_or_a_valid_credential_from_a_governor():
    def credential(authority):
        return [issue(authority, NODES[5], 0, 1000).SerializeToString()]

    assert CLUB.may_compute(NODES[0], (), 0)
    assert CLUB.may_compute(NODES[5], credential(GOVERNOR), 999)
    assert not CLUB.may_compute(NODES[5], credential(GOVERNOR), 1000)
    assert not CLUB.may_compute(NODES[6], credential(GOVERNOR), 0)
    assert not CLUB.may_compute(NODES[5], credential(STRANGER), 0)
    assert not replace(CLUB, revoked={NODES[5]}).may_compute(NODES[5], credential(GOVERNOR), 0)


def test_replacing_a_trusted_node_keeps_the_id_and_outdates_networks():
    later = amended(CLUB, trust=(NODES[2],), distrust=(NODES[0],))
    assert (later.community_id, later.trusted) == (CLUB.community_id, tuple(NODES[1:3]))
    assert CLUB.is_current(open_manifest(manifest()))
    assert not later.is_current(open_manifest(manifest()))


@pytest.mark.parametrize(
    "changes",
    [{"distrust": NODES}, {"trust": NODES}, {"check": "none"}, {"verifiers": 0}, {"verifiers": 4}],
)
def test_invalid_terms_are_refused(changes):
    with pytest.raises(MalformedError):
        amended(CLUB, **changes)


@pytest.mark.parametrize(
    "fields",
    [
        {"any_orchestrator": True},
        {"orchestrators": []},
        {"log_replicas": NODES[1:3]},
        {"state_url": "file:///states"},
    ],
)
def test_a_manifest_cannot_give_lasting_work_to_others(fields):
    with pytest.raises(MalformedError):
        open_manifest(manifest(**fields))


def test_a_client_reads_the_community_that_its_node_reports():
    data = CLUB.charter.signed.SerializeToString(deterministic=True)
    assert open_policy(CLUB.community_id, data).trusted == CLUB.trusted
    assert open_policy(CLUB.community_id, b"") == Community(CLUB.community_id)
    assert open_policy("", b"") is SWARM_POLICY


def test_ended_network_stays_ended_when_the_same_nodes_are_trusted_again():
    other = KeyPair.from_seed(b"o" * 32).peer_id
    again = amended(amended(CLUB, trust=(other,)), distrust=(other,))
    assert again.trusted == CLUB.trusted
    assert not again.is_current(open_manifest(manifest()))
    assert amended(CLUB, verifiers=2).is_current(open_manifest(manifest()))


def test_a_community_answers_every_question_itself():
    questions = [name for name in dir(SWARM_POLICY) if not name.startswith("_")]
    assert not isinstance(CLUB, type(SWARM_POLICY))
    assert [name for name in questions if not hasattr(CLUB, name)] == []


def test_who_may_store_in_each_kind_of_swarm():
    trusted, volunteer, outsider = (
        MemberRecord(peer_id=peer_id, capabilities={"hosting": True, "community": joined})
        for peer_id, joined in (
            (NODES[0], CLUB.community_id),
            (NODES[5], CLUB.community_id),
            (NODES[6], ""),
        )
    )
    members = trusted, volunteer, outsider
    assert list(filter(CLUB.may_store, members)) == [trusted]
    assert list(filter(SWARM_POLICY.may_store, members)) == [outsider]


def test_an_open_swarm_finds_a_communitys_network_but_does_not_run_it():
    assert not SWARM_POLICY.why_ended(manifest())
    assert "has not joined" in SWARM_POLICY.why_not_run(manifest())
    assert not SWARM_POLICY.why_not_run(manifest(community=""))
    assert not CLUB.why_not_run(manifest())


def test_only_a_governor_reads_the_states_of_only_an_ended_network_without_its_log():
    ended, governor = manifest(orchestrators=NODES[2:4]), [GOVERNOR.peer_id]
    assert CLUB.may_continue(ended, governor)
    assert not CLUB.may_continue(ended, [STRANGER.peer_id])
    assert not CLUB.may_continue(manifest(), governor)
    assert not CLUB.may_continue(manifest(STRANGER, orchestrators=NODES[2:4]), governor)
    assert not SWARM_POLICY.may_continue(ended, governor)


def test_only_the_communitys_own_network_ends_its_predecessors():
    earlier = ["1" * 32]
    assert CLUB.ended_by(manifest(predecessors=earlier)) == earlier
    assert not CLUB.ended_by(manifest(STRANGER, predecessors=earlier))
    assert not Community(CLUB.community_id).ended_by(manifest(predecessors=earlier))
    assert not SWARM_POLICY.ended_by(manifest(predecessors=earlier))
