"""On real nodes, a member chats in its browser while all others are off, and hosts serve."""

from __future__ import annotations

from pathlib import Path

import pytest
from browser import open_page
from chat_requests import CHAT, served_by
from corrections_story import Person, check_layout
from scripted_model import published
from swarm import START_S, Swarm, until

from p2pnet.vnode.inference.release_follower import REPLICA_AFTER_S

pytestmark = [pytest.mark.more, pytest.mark.release]


def test_the_imported_model_answers_after_a_restart_without_the_founder(tmp_path: Path) -> None:
    published(tmp_path / "model", scale=4.0)
    with Swarm(tmp_path) as swarm, open_page() as page:
        founder = swarm.join()
        link = swarm.cli("community", "create", "club", "--json", node=founder).json["link"]
        founder.client.import_model(tmp_path / "model", name="lm")
        member = swarm.join(link)
        answer = swarm.cli("chat", "lm", *CHAT, node=member).json
        until((member.data_dir / "release_log").exists, START_S, "it holds the model")
        founder.kill()
        assert swarm.cli("chat", "lm", *CHAT, node=member).json == answer
        member.kill()
        member = swarm.join("--dashboard", "127.0.0.1:0", data_dir=member.data_dir)
        assert swarm.cli("chat", "lm", "--local", *CHAT, node=member).json == answer
        owner = Person(swarm, member, page)
        owner.open("Chat")
        owner.chat.get_by_text("lm runs on this machine").wait_for()
        check_layout(page, "alone")


def test_a_host_with_a_credential_serves_the_release_unasked(tmp_path: Path) -> None:
    published(tmp_path / "model", scale=4.0)
    with Swarm(tmp_path) as swarm:
        founder = swarm.join()
        link = founder.client.create_community("club", private=False)["link"]
        founder.client.import_model(tmp_path / "model", name="lm")
        founder.client.propose(release="latest", of="lm", compare=False)
        host = swarm.join(link)
        credential = tmp_path / "credential"
        credential.write_text(swarm.cli("trust", "issue", host.peer_id, node=founder).out)
        host.kill()
        host = swarm.join(link, "--credential", str(credential), data_dir=host.data_dir)
        until(lambda: served_by(host), REPLICA_AFTER_S + START_S, "it serves")
        until((founder.data_dir / "release_log").exists, START_S, "the founder follows too")
        assert not served_by(founder), "it hosts the release anyway"
        visitor = ("--bootstrap", link, "--data-dir", str(tmp_path / "visitor"))
        first, second = (swarm.cli("chat", "club", *CHAT, *visitor).json for _ in range(2))
        assert first == second
