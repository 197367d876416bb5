"""Licences are read from any card, members' text stays text, and `hf upload` sends the card."""

from __future__ import annotations

import base64
import json
import os
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import huggingface_hub
import pytest
from export_cases import FILES, card_with
from exports import hub_snapshot
from markdown_it import MarkdownIt

from p2pnet.language.export.provenance import Provenance


@pytest.mark.parametrize(
    ("card", "expected"),
    [
        (b"\xef\xbb\xbf---\r\nlicense: MIT\r\n---\r\n", ["mit", None, None]),
        (b"---\nlicense: [mit, gemma]\n---", ["other", "mit-gemma", None]),
        (
            b"---\nlicense: other\nlicense_name: qwen\nlicense_link: LICENSE\n---\n",
            ["other", "qwen", "https://huggingface.co/ann/tiny/blob/main/LICENSE"],
        ),
        (b"---\nlicense: GPL-3.0-or-later\n---", ["other", "gpl-3.0-or-later", None]),
        (b"---\nlicense: [\n---\n", ["unknown", None, None]),
        (b"---\nlicense: {a: 1}\n---\n", ["unknown", None, None]),
        (b"---\ntext\n---\n", ["unknown", None, None]),
        (b"\xff\x00\x81", ["unknown", None, None]),
    ],
)
def test_the_base_model_s_licence(tmp_path: Path, card: bytes, expected: list[Any]) -> None:
    path = hub_snapshot(tmp_path)
    (path / "README.md").write_bytes(card)
    stored = Provenance.of_checkpoint(path).added_to(FILES)
    data = huggingface_hub.ModelCard(card_with("atlas", Provenance.of(stored))).data
    assert [data.license, data.license_name, data.license_link] == expected
    assert (data.base_model, data.datasets) == ("ann/tiny", ["ann/facts"])


def test_an_earlier_import_has_a_base_model_but_no_licence() -> None:
    assert Provenance.of(FILES) == Provenance("ann/tiny")


def test_members_text_stays_text() -> None:
    text = "`\n---\nlicense: mit\n\n<img src=x> [a](https://example.test) ``"
    card = huggingface_hub.ModelCard(card_with(text, Provenance(text)))
    assert (card.data.license, card.data.base_model) == ("unknown", None)
    html = MarkdownIt().render(card.text)
    assert "<img" not in html
    assert "<a " not in html


@pytest.mark.more
def test_hf_upload_publishes_the_card(tmp_path: Path) -> None:
    committed: dict[str, bytes] = {}

    class Hub(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            reply: dict[str, Any] = {"url": f"{url}/ann/atlas"}
            if "/preupload/" in self.path:
                mode = {"uploadMode": "regular", "shouldIgnore": False}
                reply = {"files": [file | mode for file in json.loads(body)["files"]]}
            elif "/commit/" in self.path:
                for line in body.splitlines()[1:]:
                    file = json.loads(line)["value"]
                    committed[file["path"]] = base64.b64decode(file["content"])
                reply = {"commitUrl": f"{url}/ann/atlas/commit/{'a' * 40}", "commitOid": "a" * 40}
            self.send_response(200)
            self.end_headers()
            self.wfile.write(json.dumps(reply).encode())

    files = {"README.md": card_with("atlas", Provenance("ann/tiny")).encode(), "config.json": b"{}"}
    (tmp_path / "atlas").mkdir()
    for name, content in files.items():
        (tmp_path / "atlas" / name).write_bytes(content)
    with HTTPServer(("127.0.0.1", 0), Hub) as server:
        url = f"http://127.0.0.1:{server.server_port}"
        settings = {
            "HF_ENDPOINT": url,
            "HF_HOME": str(tmp_path / "home"),
            "HF_TOKEN": "test",
            "HF_HUB_OFFLINE": "0",
            "HF_HUB_DISABLE_XET": "1",
            "HF_HUB_DISABLE_TELEMETRY": "1",
            "HF_HUB_DISABLE_UPDATE_CHECK": "1",
            "https_proxy": url,  # so that no request can leave this machine
            "no_proxy": "127.0.0.1",
        }
        command = [sys.executable, "-m", "huggingface_hub.cli.hf", "upload", "ann/atlas", "atlas"]
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            subprocess.run(command, cwd=tmp_path, env=os.environ | settings, check=True, timeout=90)
        finally:
            server.shutdown()
    assert committed == files
