"""Real nodes found a community and join it by its link; clients use the link too."""

from __future__ import annotations

import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from swarm import START_S, Node, Swarm, until

import p2pnet
from p2pnet.bootstrap.link import Link, parse_link
from p2pnet.errors import UsageError
from p2pnet.v1.gossip_pb2 import MemberRecord

ROUTER = ("--memory", "0")


def community_of(node: Node) -> str:
    found = node.client.run(node.client.session.community())
    return found.community_id if found else ""


def test_found_join_invite_and_return(tmp_path: Path) -> None:
    with Swarm(tmp_path) as swarm:
        founder = swarm.join("--name", "attic", *ROUTER)
        assert founder.link in swarm.cli("invite", node=founder).out
        terms = "--public", "--by", "Ann", "--check", "auto", "--verifiers", "2"
        made = swarm.cli("community", "create", "club", *terms, "--json", node=founder)
        charter, link = made.json["charter"], made.json["link"]
        assert parse_link(link) == Link(charter, (founder.addr,))
        assert "With only one trusted node" in made.err
        assert "one lost key freezes the charter" in made.err
        assert "only loopback addresses" in made.err
        assert "contributes no memory, so club cannot host a model" in made.err
        assert founder.process.next_event("community")["role"] == "trusted"

        volunteer = swarm.join(link, *ROUTER)
        for node in (volunteer, founder):  # neither ever looks like a host of an open swarm
            rows = node.client.run(node.client.session.members())
            offers = [
                MemberRecord.FromString(row.member_record.payload).capabilities for row in rows
            ]
            assert {(each.community, bool(each.user)) for each in offers} == {(charter, True)}
        assert volunteer.ready["community"] == {"charter": charter, "name": "club"}
        shown = volunteer.process.next_event("community")
        assert shown["governors"] == [{"key": founder.client.owner().peer_id, "name": "Ann"}]
        assert shown["trusted"] == [{"peer_id": founder.peer_id, "name": "attic", "alive": True}]
        terms = [shown[key] for key in ("train", "infer", "check", "verifiers", "role")]
        assert terms == ["owner", "anyone", "auto", 2, "router"]
        assert volunteer.client.charter()["id"] == charter  # the default on a member

        invited = volunteer.client.invite(dnsaddr=["club.test"])
        hints = "/dnsaddr/club.test", founder.addr, volunteer.addr
        assert parse_link(invited["link"]) == Link(charter, hints)
        assert invited["dns_records"][0] == f'_dnsaddr.club.test. IN TXT "dnsaddr={founder.addr}"'

        with p2pnet.Client(link, data_dir=tmp_path / "visitor") as visitor:
            assert visitor.community()["role"] == "client"
            assert visitor.charter()["id"] == charter
            with pytest.raises(UsageError, match="start one with `p2pnet join`"):
                visitor.create_community("other")

        for node in (founder, volunteer):
            node.end()
        for node in (volunteer, founder):
            again = swarm.join(data_dir=node.data_dir)
            assert again.ready["community"] == {"charter": charter, "name": "club"}
        swarm.wait_until_all_see_all()


@pytest.mark.more
def test_a_volunteer_leaves_and_returns(tmp_path: Path) -> None:
    with Swarm(tmp_path) as swarm:
        founder = swarm.join(*ROUTER)
        link = founder.client.create_community("club")["link"]
        volunteer = swarm.join(link, *ROUTER)
        blob = volunteer.data_dir / "blobs" / ("ab" * 32)
        blob.parent.mkdir(exist_ok=True)
        blob.write_bytes(bytes(1 << 20))
        left = swarm.cli("community", "leave", node=volunteer)
        assert "has left club, and freed 1.0 MiB" in left.out
        assert volunteer.process.wait() == 0
        assert not blob.exists()
        assert "This machine has left club" in swarm.cli("join", node=volunteer).out
        again = swarm.join(link, data_dir=volunteer.data_dir)
        assert (again.peer_id, again.ready["community"]["name"]) == (volunteer.peer_id, "club")

        both = "--add-governor", again.client.owner().peer_id, "--threshold", "2"
        frozen = "With 2 of 2 governors, one lost key"
        assert frozen in swarm.cli("propose", *both, node=founder).out
        assert frozen in swarm.cli("sign", node=again).out
        assert frozen in swarm.cli("charter", "show", node=again).out
        until(lambda: frozen in str(founder.client.community()["warnings"]), START_S, "it is known")
        assert not founder.client.propose(verifiers=2)["warnings"]
        assert "the only trusted node of club that is" in swarm.cli("leave", node=founder).err
        assert founder.process.wait() == 0
        assert "governors of club, who must all" in swarm.cli("purge", "--yes", node=founder).err


@pytest.mark.more
def test_a_volunteer_waits_for_the_charter_and_fails_closed(tmp_path: Path) -> None:
    with Swarm(tmp_path) as swarm:
        founder = swarm.join(*ROUTER)
        made = founder.client.create_community("club", private=False)
        founder.end()
        assert "ask a member" in swarm.cli("members", "--bootstrap", made["link"]).sentence()
        volunteer = swarm.join(made["link"], *ROUTER)
        until(lambda: "waiting for the charter" in volunteer.process.err, START_S, "it says so")
        assert volunteer.ready["community"] == {"charter": made["charter"], "name": None}
        waiting = volunteer.client.run(volunteer.client.session.community())
        assert (waiting.community_id, waiting.trusted) == (made["charter"], ())
        assert "has not been found yet" in swarm.cli("invite", node=volunteer).sentence()
        swarm.join(data_dir=founder.data_dir)
        assert volunteer.process.next_event("community")["name"] == "club"


@pytest.mark.more
def test_the_id_of_a_plain_charter_is_not_a_link(tmp_path: Path) -> None:
    with Swarm(tmp_path) as swarm:
        node = swarm.join("--public", *ROUTER)
        plain = node.client.new_charter("plain", [node.client.owner().peer_id], 1)["charter"]
        link, data_dir = str(Link(plain, (node.addr,))), tmp_path / "volunteer"
        process, *_ = swarm.launch(data_dir, link, *ROUTER)
        assert process.wait() == 1
        assert re.fullmatch(rf"p2pnet: plain \({plain}\) is not a community.*\n", process.err)
        assert not (data_dir / "join.json").exists()
        assert "is not a community" in swarm.cli("members", "--bootstrap", link).sentence()
        serving = swarm.join("--service", plain, "--bootstrap", node.addr, *ROUTER)
        with pytest.raises(UsageError, match="--forget service"):
            serving.client.create_community("club")


@pytest.mark.more
def test_a_node_founds_one_community_and_abandons_no_network(tmp_path: Path) -> None:
    with Swarm(tmp_path) as swarm:
        node = swarm.join()
        network = node.client.submit("digits")
        with pytest.raises(UsageError, match=r"works for digits.*`p2pnet cancel`"):
            node.client.create_community("club")
        assert not community_of(node)
        network.cancel()
        node.wait_until_nothing_is_hosted()
        with ThreadPoolExecutor() as pool:
            tries = [pool.submit(node.client.create_community, name) for name in "ab"]
        (made,) = [each.result() for each in tries if each.exception() is None]
        (refused,) = [each.exception() for each in tries if each.exception()]
        assert f"already a member of {made['name']}" in str(refused)
        assert community_of(node) == made["charter"]
        node.client.submit("digits")
        until(lambda: node.client.community()["networks"] == ["digits"], START_S, "it is listed")


@pytest.mark.more
def test_a_volunteer_does_not_bring_its_former_swarm_along(tmp_path: Path) -> None:
    with Swarm(tmp_path / "ours") as ours, Swarm(tmp_path / "theirs") as theirs:
        home = ours.join(*ROUTER)
        laptop = ours.join(home.link, *ROUTER)
        ours.wait_until_all_see_all()
        laptop.leave()
        founder = theirs.join(*ROUTER)
        volunteer = theirs.join(
            founder.client.create_community("club")["link"], data_dir=laptop.data_dir
        )
        assert "has left its former swarm" in volunteer.process.err
        assert home.peer_id not in [row["peer_id"] for row in volunteer.client.members()]
