"""Real nodes admit only the holders of their swarm's link, and say why they refuse others."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from digits import DIGITS
from swarm import START_S, Node, Swarm, until

import p2pnet
from p2pnet.base.keys import KeyPair
from p2pnet.bootstrap.link import parse_any_link
from p2pnet.cli.node import saved_flags
from p2pnet.errors import RemoteError, UnreachableError
from p2pnet.gossip.snapshot import KnownMember, parse, serialise
from p2pnet.gossip.statements import Versions, build_member_record
from p2pnet.net import identity
from p2pnet.net.rpc.dialer import TcpDialer
from p2pnet.records.invitations import invitation_key
from p2pnet.v1 import pnode_pb2

pytestmark = pytest.mark.more

STRANGER = KeyPair.from_seed(bytes(32))
ROUTER = ("--memory", "0")


def answers_grpc(node: Node, link: str = "") -> bool:
    """Whether a caller that has the node's certificate, and perhaps a link, gets an answer."""
    contact = node.client.run(node.client.session.contact(node.peer_id))
    also = [invitation_key(parse_any_link(link).secret)] if link else []

    async def call() -> bool:
        dialer = TcpDialer(STRANGER, also=also)
        request, reply = pnode_pb2.DescribeRequest(), pnode_pb2.DescribeReply
        try:
            await dialer.call(contact, "PNode/Describe", request, reply, timeout_s=START_S)
        except RemoteError as error:
            assert "ask one of them for a link" in str(error)  # noqa: PT017
            return False
        finally:
            await dialer.close()
        return True

    return asyncio.run(call())


def test_a_caller_without_the_link_is_told_what_to_ask_for(tmp_path: Path) -> None:
    with Swarm(tmp_path) as swarm:
        ann = swarm.join("--name", "annie")
        assert (ann.ready["public"], ann.ready["new_network"]) == (False, True)
        assert swarm.cli("invite", "--json", node=ann).json["link"] == ann.link

        refusal = swarm.cli("members", "--bootstrap", ann.addr).sentence()
        assert "this swarm is private: ask a member for the link" in refusal
        assert "annie" not in refusal
        assert not answers_grpc(ann)
        eves = tmp_path / "eve"
        refusal = swarm.cli("join", "--bootstrap", ann.addr, "--data-dir", str(eves)).sentence()
        assert "this swarm is private: ask a member for the link" in refusal
        assert not (eves / "join.json").exists()
        assert ann.alive() == [ann.peer_id]

        assert answers_grpc(ann, ann.link)
        with p2pnet.Client(ann.link, data_dir=tmp_path / "bob") as bob:
            assert bob.submit(DIGITS).locate()


@pytest.mark.parametrize("is_public", [True, False])
def test_a_node_is_private_until_its_bootstrap_peer_answers(
    tmp_path: Path, is_public: bool
) -> None:
    with Swarm(tmp_path) as swarm:
        ann = swarm.join(*ROUTER, *(["--public"] if is_public else []))
        ann.leave()
        bob = swarm.join("--bootstrap", ann.addr, *ROUTER)
        assert not bob.ready["public"]
        swarm.join(data_dir=ann.data_dir)
        if is_public:
            again = bob.process.next_event("ready")
            assert (again["public"], again["link"]) == (True, bob.addr)
            until(lambda: len(swarm.nodes[-1].alive()) == 2, START_S, "they meet")
        else:
            assert bob.process.popen.wait(START_S) == 1
            assert "this swarm is private: ask a member for the link" in bob.process.err
        assert ("public" in saved_flags.read(bob.data_dir)) == is_public


def test_a_stale_peer_id_is_an_error_with_its_cause(tmp_path: Path) -> None:
    with Swarm(tmp_path) as swarm:
        ann = swarm.join("--public", *ROUTER)
        assert (ann.ready["public"], ann.link) == (True, ann.addr)
        stale = ann.addr.replace(ann.peer_id, STRANGER.peer_id)
        for flags in ([], ["--json"]):
            assert (
                "another peer id" in swarm.cli("members", "--bootstrap", stale, *flags).sentence()
            )
        with pytest.raises(UnreachableError, match="another peer id"):
            p2pnet.Client(stale, data_dir=tmp_path / "client")
        bob = swarm.join("--bootstrap", stale, *ROUTER)
        until(lambda: "another peer id" in bob.process.err, START_S, "`join` says why")


def test_a_leaked_link_is_replaced_while_the_nodes_run(tmp_path: Path) -> None:
    with Swarm(tmp_path) as swarm:
        ann = swarm.join()
        bob, eve = swarm.join(ann.link), swarm.join(ann.link, *ROUTER)
        swarm.wait_until_all_see_all()
        link = swarm.cli("invite", "--replace", "--json", node=ann).json["link"]
        assert ann.process.next_event("link")["link"] == link != ann.link
        assert not answers_grpc(ann, ann.link)
        assert "has been replaced" in swarm.cli("members", "--bootstrap", ann.link).sentence()

        assert "now uses this link" in swarm.cli("join", link, node=bob).out
        assert "has been replaced" in swarm.cli("join", ann.link, node=bob).sentence()
        both = sorted([ann.peer_id, bob.peer_id])
        until(lambda: sorted(ann.alive()) == sorted(bob.alive()) == both, START_S, "eve is out")
        until(lambda: "has been replaced" in eve.process.err, START_S, "she is told")
        hosts = {row["peer_id"] for row in bob.client.submit(DIGITS, hosts_min=2).locate()}
        assert sorted(hosts) == both


def test_the_members_that_are_kept_follow_a_new_link(tmp_path: Path) -> None:
    faq = tmp_path / "faq.csv"
    faq.write_text("question,answer\nWhat is the door code?,It is 4711.\n")
    with Swarm(tmp_path) as swarm:
        ann = swarm.join(*ROUTER)
        bob, away, left_out, eve = (
            swarm.join(ann.link, "--name", name) for name in ("bob", "away", "dan", "dan")
        )
        swarm.wait_until_all_see_all()
        away.leave()
        replace = ("invite", "--replace", "--keep", "bob", "--keep")
        assert "several other members" in swarm.cli(*replace, "dan", node=ann).sentence()
        link = swarm.cli(*replace, "away", "--json", node=ann).json["link"]

        def key_of(node: Node) -> object:
            return parse_any_link(swarm.cli("invite", "--json", node=node).json["link"]).key()

        assert ann.process.next_event("link")["link"] == link
        assert key_of(bob) == parse_any_link(link).key()
        assert "has been replaced" in swarm.cli("invite", node=left_out).sentence()
        for name, node in (("kept", bob), ("apart", left_out)):
            assert not answers_grpc(node, ann.link)
            assert swarm.cli("data", "register", str(faq), "--name", name, node=node).rc == 0
            assert "4711" in swarm.cli("data", "read", name, node=node).out
        assert not [file for file in (eve.data_dir / "blobs").rglob("*") if file.is_file()]

        ann.leave()
        away = swarm.join(data_dir=away.data_dir)  # with the old link
        both = sorted([bob.peer_id, away.peer_id])
        until(lambda: sorted(bob.alive()) == sorted(away.alive()) == both, START_S, "it is back")
        assert key_of(away) == key_of(bob)

        left_out.leave()
        assert swarm.join(data_dir=left_out.data_dir).ready["link"] is None


def as_before_links(node: Node) -> None:
    """Turns a stopped node's data dir into one of protocol version 1."""
    (node.data_dir / "swarm").unlink()
    keys = map(identity.load, node.data_dir.parent.glob("*/identity"))
    key_of = {key.peer_id: key for key in keys}
    members = []
    for known in parse((node.data_dir / "peers").read_bytes())[0]:
        was = known.member_record
        record = build_member_record(
            key_of[was.peer_id], incarnation=1, sequence=0, addrs=was.addrs, versions=Versions(1, 1)
        )
        members.append(KnownMember(record, known.heard_at_ms))
    (node.data_dir / "peers").write_bytes(serialise(members))


def test_the_members_of_a_stored_swarm_agree_on_one_link(tmp_path: Path) -> None:
    with Swarm(tmp_path) as swarm:
        ann = swarm.join(*ROUTER)
        nodes = [ann, swarm.join(ann.link, *ROUTER), swarm.join(ann.link, *ROUTER)]
        swarm.wait_until_all_see_all()
        for node in nodes:
            node.leave()
        for node in nodes:
            as_before_links(node)

        def secrets() -> set[str]:
            links = (swarm.cli("invite", "--json", node=node).json["link"] for node in nodes)
            return {parse_any_link(link).secret for link in links}

        nodes = [swarm.up(*each) for each in [swarm.launch(node.data_dir) for node in nodes]]
        swarm.wait_until_all_see_all()
        until(lambda: len(secrets()) == 1, START_S, "they have one link")
        assert "is private" in swarm.cli("members", "--bootstrap", nodes[0].addr).sentence()
        swarm.join(swarm.cli("invite", "--json", node=nodes[2]).json["link"], *ROUTER)
        swarm.wait_until_all_see_all()
