"""A machine's name travels in its member record, and is shown as plain text beside its id."""

from __future__ import annotations

import pytest
from click.testing import CliRunner

from p2pnet.base.keys import KeyPair, short
from p2pnet.cli import cli
from p2pnet.cli.queries import _members_text
from p2pnet.dashboard.local_view import members_of
from p2pnet.dashboard.terminal import swarm
from p2pnet.errors import MalformedError
from p2pnet.gossip.statements import Capabilities, MemberRecord, build_member_record
from p2pnet.inspection.describe import member_json
from p2pnet.inspection.event_messages import sentence, with_names
from p2pnet.v1 import control_pb2

KEY = KeyPair.from_seed(bytes(32))
NAME = "<b>[red]attic (2) {x}"
LABEL = f"{NAME} {short(KEY.peer_id)}"


def record_named(name: str) -> MemberRecord:
    capabilities = Capabilities(name=name)
    return build_member_record(KEY, incarnation=1, sequence=1, capabilities=capabilities)


def test_the_name_is_shown_in_members_top_and_events() -> None:
    record = record_named(NAME)
    assert record.capabilities.name == NAME
    row = member_json(control_pb2.MemberRow(state="alive", member_record=record.signed))
    assert f"{KEY.peer_id}  {NAME}  alive" in list(_members_text([row]))[1]
    view = {"members": members_of([row], me="another")}
    assert swarm.members(view)[0].startswith(f"{LABEL} alive")
    assert swarm.snapshot(view)["members"][0]["name"] == NAME
    assert sentence("member_left", {"peer": KEY.peer_id, "peer_name": NAME}).startswith(LABEL)
    text = f"{short(KEY.peer_id)} and {LABEL} and …unknown1"
    assert with_names(text, {short(KEY.peer_id): NAME}) == f"{LABEL} and {LABEL} and …unknown1"


@pytest.mark.parametrize("name", ["\x1b[2J", "two\nlines", "\u202eright-to-left", "x" * 64])
def test_unprintable_and_long_names_are_rejected(name: str) -> None:
    with pytest.raises(MalformedError):
        record_named(name)
    result = CliRunner().invoke(cli, ["config", "show", "--name", name])
    assert (result.exit_code, "at most 32 printable characters" in result.output) == (2, True)
