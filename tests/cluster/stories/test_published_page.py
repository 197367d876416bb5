"""`community page` on real nodes: it follows the community, and keeps volunteers' addresses out."""

from __future__ import annotations

import json
from html import escape
from pathlib import Path

import pytest
from digits import DIGITS
from swarm import Swarm

from p2pnet.bootstrap.link import parse_link

MARKUP = "<img src=x onerror=alert(1)>"


@pytest.mark.more
def test_a_volunteer_publishes_the_page(tmp_path: Path) -> None:
    spec, file = tmp_path / "digits.json", tmp_path / "www" / "club" / "index.html"
    plain = {key: value for key, value in DIGITS.items() if key != "cut_every"}
    spec.write_text(json.dumps({**plain, "rounds": {"steps": 15}}))
    write = "community", "page", "--output", str(file.parent), "--json"
    with Swarm(tmp_path / "swarm") as swarm:
        founder = swarm.join("--name", "attic")
        link = founder.client.create_community("club", by="ann", private=False)["link"]
        volunteer = swarm.join(link, "--memory", "0", "--name", MARKUP)
        written = swarm.cli(*write, node=volunteer)
        assert parse_link(written.json["link"]).addrs == (founder.addr,)
        assert "strangers cannot join" in written.err
        assert "There is no release yet" in file.read_text()

        volunteer.client.register_data(MARKUP, "digits:train")
        founder.client.propose(add_data=[MARKUP])
        for command in (
            ("submit", str(spec)),
            ("train", "digits", "--validate", "digits:test", "--epochs", "1"),
        ):
            done = swarm.cli(*command, node=founder)
            assert done.rc == 0, done
        decided = founder.client.propose(release="latest", of="digits", why=MARKUP)
        visitor = "--bootstrap", link, "--data-dir", str(tmp_path / "visitor")
        assert swarm.cli(*write, *visitor).json["file"] == str(file)
        html = file.read_text()
        loss = decided["changes"]["release"]["would_be"]["score"]["loss"]
        for text in ("<strong>v1</strong>", f"{loss:#.3g}", "Training loss", "first download"):
            assert text in html
        assert html.count(escape(MARKUP)) == 3, "a reason, a dataset and its contributor"
        for private in (MARKUP, volunteer.peer_id, volunteer.addr.split("/p2p")[0], str(tmp_path)):
            assert private not in html

        swarm.cli("leave", node=founder)
        assert founder.process.wait() == 0
        assert "the page was not written" in swarm.cli(*write, node=volunteer).sentence()
        assert file.read_text() == html
        assert list(file.parent.iterdir()) == [file]
