"""Real nodes that are restarted without flags."""

from __future__ import annotations

import threading
from functools import partial
from http.server import HTTPServer, SimpleHTTPRequestHandler
from pathlib import Path

import pytest
from swarm import LOOPBACK, Swarm

pytestmark = pytest.mark.more


def test_a_node_keeps_its_service_and_follows_a_list_at_a_url(tmp_path: Path) -> None:
    service, peers, key = tmp_path / "club.json", tmp_path / "peers.txt", str(tmp_path / "key")
    files = partial(SimpleHTTPRequestHandler, directory=str(tmp_path))
    with Swarm(tmp_path) as swarm, HTTPServer(("127.0.0.1", 0), files) as site:
        threading.Thread(target=site.serve_forever, daemon=True).start()
        swarm.env["no_proxy"] = "127.0.0.1"
        url = f"http://127.0.0.1:{site.server_port}/peers.txt"
        governor = swarm.cli("service", "key", "--key", key, "--json").json["governor"]
        draft = ("--name", "club", "--threshold", "1", "--governor", governor)
        assert swarm.cli("service", "new", str(service), *draft).rc == 0
        assert swarm.cli("service", "sign", str(service), "--key", key).rc == 0
        first = swarm.join("--no-lan")
        peers.write_text(first.link)
        node = swarm.join("--no-lan", "--bootstrap", url, "--service", str(service))
        swarm.wait_until_all_see_all()
        assert len(swarm.cli("members", "--json", "--bootstrap", url).json) == 2
        for each in (first, node):
            each.leave()
        for file in (service, peers):
            file.unlink()

        process = swarm.process("join", "--data-dir", str(node.data_dir), "--until-eof", "--json")
        again = swarm.up(process, node.data_dir, 0.0)
        assert again.ready["service"] == node.ready["service"]
        assert again.ready["service"]["version"] == 1
        assert again.ready["remembered"]["listen"] == [LOOPBACK]
        assert "the server says 404" in process.err
        server = swarm.join("--no-lan", first.link)  # the first server never returns
        peers.write_text(server.link)
        swarm.wait_until_all_see_all()
        site.shutdown()
