"""Names select keys, and no proposal leaves a community without a working majority."""

from __future__ import annotations

from typing import Any

import pytest
from communities import GOVERNOR, amended, new_community
from memory_wire import keypair_of

from p2pnet.community.charters.appointments import Appointments, Directory
from p2pnet.community.charters.charter_actions import why_not_successor
from p2pnet.community.charters.charter_text import terms_text
from p2pnet.errors import UsageError
from p2pnet.records.charter import Changes, shown
from p2pnet.records.member_keys import sign_node
from p2pnet.v1.gossip_pb2 import Capabilities, MemberRecord
from p2pnet.v1.records_pb2 import ServiceManifest

A, B, C, D = (keypair_of(name).peer_id for name in "abcd")
USER = keypair_of("user")
CLUB = new_community([A, B], names={A: "attic", B: "barn"})


def member(peer_id: str, name: str, **capabilities: Any) -> MemberRecord:
    given = {"community": CLUB.community_id, "hosting": True} | capabilities
    return MemberRecord(peer_id=peer_id, capabilities=Capabilities(name=name, **given))


def changes(*members: MemberRecord, **wanted: list[str]) -> Changes:
    """Of the trusted nodes, only A is still known."""
    members = (member(A, "attic"), *members)
    directory = Directory(CLUB, members, [each.peer_id for each in members])
    return directory.changes(Appointments(**wanted))


def test_a_stranger_cannot_make_a_dead_nodes_name_ambiguous() -> None:
    made = changes(
        member(C, "barn"), member(D, "den"), remove_trusted=["barn"], add_trusted=["den"]
    )
    assert (made.distrust, made.trust, made.names[D]) == ((B,), (D,), "den")


def test_a_governor_is_the_user_of_the_named_node_and_never_the_node() -> None:
    with_user = member(C, "cellar", user=sign_node(USER, C))
    for text in ("cellar", C, USER.peer_id, USER.public_key.hex()):
        assert changes(with_user, add_governors=[text]).add == (USER.public_key,)
    assert changes(add_governors=[USER.peer_id]).add == (USER.public_key,)
    for text in ("den", D):
        with pytest.raises(UsageError, match="not the name or id"):
            changes(member(D, "den", user=sign_node(USER, C)), add_governors=[text])


@pytest.mark.parametrize(
    ("other", "wanted", "why"),
    [
        ({}, {"add_trusted": ["attic"]}, "trusted already: .*charter migrate"),
        ({}, {"add_trusted": [D]}, "not the name or id of any online member of club"),
        ({"community": ""}, {"add_trusted": ["cellar"]}, "not the name or id"),
        ({"hosting": False}, {"add_trusted": ["cellar"]}, "hosts nothing"),
        ({}, {"remove_trusted": ["cellar"]}, "not the name or id of any trusted node"),
        ({}, {"remove_trusted": ["attic", "barn"]}, "needs a trusted node"),
        ({}, {"remove_trusted": ["attic"], "add_trusted": ["cellar"]}, "1 of the 2 .* remove barn"),
        ({}, {"add_governors": [GOVERNOR.peer_id]}, "a governor already"),
    ],
)
def test_an_unworkable_change_is_refused(other: Any, wanted: Any, why: str) -> None:
    with pytest.raises(UsageError, match=why):
        changes(member(C, "cellar", **other), **wanted)


def test_a_proposal_cannot_swap_names_unnoticed() -> None:
    assert not why_not_successor(CLUB.charter, amended(CLUB, trust=(C,), names={C: "x"}).charter)
    swapped = amended(CLUB, verifiers=2, names={A: "barn", B: "attic"})
    assert "renames" in why_not_successor(CLUB.charter, swapped.charter)


def test_an_empty_mix_is_not_shown_as_any_data() -> None:
    lines = list(terms_text(shown(ServiceManifest.FromString(CLUB.charter.payload))))
    assert "trained on: what governors register" in lines
