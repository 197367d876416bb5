"""A private community's real nodes refuse everybody who has no seat, whatever the call."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import trio
from seat_checks import OUTSIDER, ROUTER, refuses_calls, wait_for_seat
from swarm import START_S, Node, Swarm, until

from p2pnet import Client
from p2pnet.base.keys import KeyPair
from p2pnet.bootstrap.link import parse_link
from p2pnet.errors import P2PNetError, RemoteError, UnreachableError
from p2pnet.net import identity
from p2pnet.net.libp2p import open_network

WITHIN_A_MINUTE_S = 60.0
FACTS = np.eye(4, dtype=np.float32), np.arange(4)


def assert_refuses_handshake(node: Node, key: KeyPair) -> None:
    """Connects as an earlier version does. No libp2p protocol is reached without a handshake."""

    async def connect() -> None:
        async with open_network(key, listen=()) as network:
            await network.identify(node.addr, timeout_s=30)

    with pytest.raises(RemoteError, match="ask a governor for an invitation"):
        trio.run(connect)


def assert_turned_away(node: Node, why: str) -> None:
    until(lambda: why in node.process.err, START_S, f"it is told {why!r}")
    assert node.alive() == [node.peer_id]
    info = node.client.run(node.client.session.info())
    assert why in info.why_refused or not info.charter  # without it, nobody is trusted
    node.end()


def wait_for_facts(node: Node) -> None:
    """A machine that is shut out suspects the trusted node, which takes a moment to refute that."""

    def can_read() -> bool:
        with suppress(UnreachableError):
            return node.client.read_data("facts")["total"] == 4
        return False

    until(can_read, START_S, "a member reads the mix")


@pytest.mark.more
def test_only_invited_machines_connect(tmp_path: Path) -> None:
    with Swarm(tmp_path) as swarm:
        founder = swarm.join(*ROUTER)
        said = swarm.cli("community", "create", "club", node=founder).out
        assert "Up to 100 machines can join club with:" in said
        assert "The link works until" in said
        link = founder.client.invite(machines=1)["link"]
        plain = str(parse_link(link))
        assert_turned_away(swarm.join(plain, *ROUTER), "ask a governor for an invitation")
        assert "is private" in swarm.cli("members", "--bootstrap", plain).err

        member = swarm.join(link, "--name", "pc1", *ROUTER)
        wait_for_seat(member)
        assert member.client.community()["private"]
        assert "only its governors can let machines in" in swarm.cli("invite", node=member).err
        key = identity.load(member.data_dir / "identity")
        for node in (founder, member):
            assert refuses_calls(node, OUTSIDER)
            assert_refuses_handshake(node, OUTSIDER)
        assert not refuses_calls(founder, key, ["Seats/ListBans"])
        assert_refuses_handshake(founder, key)

        assert "pc1 is banned" in swarm.cli("community", "ban", "pc1", node=founder).out
        assert refuses_calls(founder, key)
        wait_for_seat(member, "banned")
        until(lambda: "banned" in swarm.cli("status", node=member).out, START_S, "status says so")
        for command in (("data", "list"), ("jobs",), ("status", "digits")):
            assert "has banned this machine" in swarm.cli(*command, node=member).err
        member.end()
        assert_turned_away(swarm.join(link, *ROUTER), "all seats of its invitation are taken")
        founder.client.ban("pc1", lift=True)
        wait_for_seat(swarm.join(data_dir=member.data_dir))


@pytest.mark.more
def test_a_public_community_becomes_private(tmp_path: Path) -> None:
    with Swarm(tmp_path) as swarm:
        founder = swarm.join("--memory", "100M")
        plain = founder.client.create_community("club", private=False)["link"]
        founder.client.propose(add_data=founder.client.register_data("facts", FACTS)["dataset_id"])
        running, off, banned = (swarm.join(plain, *ROUTER) for _ in range(3))
        swarm.wait_until_all_see_all()
        off.end()
        founder.client.ban(banned.peer_id)
        assert "propose --private" in swarm.cli("community", "show", node=founder).out
        assert "propose --private" not in swarm.cli("community", "show", node=running).out

        with Client(plain, data_dir=tmp_path / "visitor") as visitor:
            assert visitor.read_data("facts")["total"] == 4
            assert "decided" in swarm.cli("propose", "--private", node=founder).out
            with pytest.raises(P2PNetError):
                visitor.read_data("facts")
        key = identity.load(banned.data_dir / "identity")
        until(lambda: refuses_calls(running, key), WITHIN_A_MINUTE_S, "a volunteer enforces it")
        assert_refuses_handshake(running, OUTSIDER)
        wait_for_facts(running)
        assert_turned_away(swarm.join(plain, *ROUTER), "ask a governor for an invitation")

        back = swarm.join(data_dir=off.data_dir)
        until(lambda: back.client.community()["private"], START_S, "it learns of the decision")
        wait_for_facts(back)
        wait_for_seat(swarm.join(founder.client.invite()["link"], *ROUTER))
        for node in (founder, running):
            node.end()
        assert "/private/" in (running.data_dir / "join.json").read_text()
        again = swarm.join(plain, data_dir=running.data_dir)  # as an old start script does
        assert again.ready["link"] is None
        assert_refuses_handshake(again, OUTSIDER)


@pytest.mark.release
def test_every_member_enforces_it_also_after_the_night(tmp_path: Path) -> None:
    with Swarm(tmp_path) as swarm:
        founder = swarm.join("--memory", "100M")
        founder.client.create_community("club")
        link = founder.client.invite(machines=2, name="lab")["link"]
        founder.client.propose(add_data=founder.client.register_data("facts", FACTS)["dataset_id"])
        first = swarm.join(link, *ROUTER)
        wait_for_seat(first)
        parsed = parse_link(link)
        through_first = replace(parsed, hints=(first.addr,)).with_secret(parsed.secret)
        second = swarm.join(through_first, *ROUTER)
        wait_for_seat(second)
        assert second.client.read_data("facts")["total"] == 4

        key = identity.load(second.data_dir / "identity")
        assert not refuses_calls(first, key, ["Seats/ListBans"])
        founder.client.ban(second.peer_id)
        until(lambda: refuses_calls(first, key), WITHIN_A_MINUTE_S, "a volunteer knows the ban")

        for node in (founder, first, second):
            node.end()
        first = swarm.join(data_dir=first.data_dir)
        assert refuses_calls(first, key)
        assert_refuses_handshake(first, OUTSIDER)
        founder = swarm.join(data_dir=founder.data_dir)
        wait_for_seat(first)
        assert first.client.read_data("facts")["total"] == 4
        assert_turned_away(swarm.join(data_dir=second.data_dir), "has banned this machine")

        founder.client.revoke_invitation("lab")
        assert refuses_calls(founder, identity.load(first.data_dir / "identity"))
