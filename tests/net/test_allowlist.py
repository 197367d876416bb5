"""The allowlist of a closed swarm, in the file formats that users write."""

from __future__ import annotations

import codecs
import logging
import os
from pathlib import Path

import pytest

from p2pnet.base.keys import KeyPair
from p2pnet.errors import UsageError
from p2pnet.net.allowlist import Allowlist

ALICE, BOB, CAROL = (KeyPair.from_seed(bytes([n]) * 32).peer_id for n in (1, 2, 3))
LISTS = {
    "lines": f"# ours\n{ALICE}  # at home\n\n{BOB}\n".encode(),
    "Windows": f"{ALICE}\r\n{BOB}\r\n".encode(),
    "byte order mark": codecs.BOM_UTF8 + f"{ALICE}\n{BOB}".encode(),
    "UTF-16": f"{ALICE}\n{BOB}\n".encode("utf-16"),
    "multiaddrs": f"/ip4/192.0.2.1/tcp/4001/p2p/{ALICE}\n/dns4/b.example/tcp/1/p2p/{BOB}".encode(),
    "JSON": f'["{ALICE}",\n "{BOB}"]\n'.encode(),
}


@pytest.mark.parametrize("data", LISTS.values(), ids=LISTS)
def test_common_file_formats_are_read(data: bytes, tmp_path: Path) -> None:
    path = tmp_path / "members"
    path.write_bytes(data)
    members = Allowlist(path)
    assert [members.admits(peer) for peer in (ALICE, BOB, CAROL)] == [True, True, False]


def test_changed_list_applies_immediately(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    path, new = tmp_path / "members", tmp_path / "new"
    path.write_text(ALICE)
    members = Allowlist(path)
    new.write_text(BOB)
    os.replace(new, path)
    assert [members.admits(peer) for peer in (ALICE, BOB)] == [False, True]
    with caplog.at_level(logging.WARNING):
        path.write_text(f"{BOB}\nnobody")
        assert members.admits(BOB)
        assert members.admits(BOB)
        path.write_text("# nobody\n")
        assert members.admits(BOB)
        path.unlink()
        assert members.admits(BOB)
    messages = [record.getMessage() for record in caplog.records]
    assert len(messages) == 3
    assert "line 2: 'nobody' is not a peer id" in messages[0]
    assert "lists no peer" in messages[1]
    assert "cannot read" in messages[2]
    assert all("stays in force" in text for text in messages)


def test_node_does_not_start_without_a_valid_list(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="cannot read the members"):
        Allowlist(tmp_path / "none")
