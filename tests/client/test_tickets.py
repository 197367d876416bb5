"""Tickets are stored as files, and every command presents them until they expire."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from p2pnet.base.keys import KeyPair
from p2pnet.cli import cli
from p2pnet.client import tickets
from p2pnet.errors import SpecError, UsageError
from p2pnet.log.tickets import new_ticket, ticket_grants
from p2pnet.net import identity
from p2pnet.records.access import REVOKED_MAX, TICKET_MS_MAX, Access

OWNER = KeyPair.from_seed(b"o" * 32)
NETWORK = "0" * 32
NOW_MS = 1_000


def ticket(data_dir: Path, until_ms: int, *uses: str) -> str:
    me = identity.load_or_create(data_dir / "identity").peer_id
    return tickets.as_text(new_ticket(OWNER, NETWORK, me, uses or ("train",), until_ms))


def test_a_ticket_is_used_until_it_expires(tmp_path: Path) -> None:
    text = ticket(tmp_path, NOW_MS + 10, "train", "infer")
    found = tickets.keep(tmp_path, f"{text}\n", NOW_MS)
    assert (found.owner, found.uses) == (OWNER.public_key, ("infer", "train"))
    assert list(tickets.kept(tmp_path, NOW_MS + 9).values()) == [found]
    assert tickets.kept(tmp_path, NOW_MS + 10) == {}
    assert list((tmp_path / "tickets").iterdir()) == []


def test_reading_tickets_skips_files_being_written(tmp_path: Path) -> None:
    """The node reads them every second."""
    tickets.keep(tmp_path, ticket(tmp_path, NOW_MS + 10), NOW_MS)
    (tmp_path / "tickets" / ".new.1").write_text("half")
    assert len(tickets.kept(tmp_path, NOW_MS)) == 1
    assert (tmp_path / "tickets" / ".new.1").exists()


def test_invalid_or_foreign_tickets_are_refused(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="this is not a ticket: use the line that"):
        tickets.keep(tmp_path, "hello", NOW_MS)
    with pytest.raises(UsageError, match="has expired: ask the network's owner"):
        tickets.keep(tmp_path, ticket(tmp_path, NOW_MS), NOW_MS)
    with pytest.raises(UsageError, match="choose its --data-dir"):
        tickets.keep(tmp_path / "other", ticket(tmp_path, NOW_MS + 1), NOW_MS)
    for more in range(1, tickets.TICKETS_MAX + 1):
        tickets.keep(tmp_path, ticket(tmp_path, NOW_MS + more), NOW_MS)
    tickets.keep(tmp_path, ticket(tmp_path, NOW_MS + 1), NOW_MS)  # already installed
    with pytest.raises(UsageError, match="delete one that you no longer need"):
        tickets.keep(tmp_path, ticket(tmp_path, 2 * NOW_MS), NOW_MS)


def test_a_presented_ticket_that_does_not_parse_is_ignored() -> None:
    peer = KeyPair.from_seed(b"p" * 32).peer_id
    valid = new_ticket(OWNER, NETWORK, peer, ["infer"], 10**14).SerializeToString()
    uses = ticket_grants([b"\xff", valid], NETWORK, OWNER.public_key, [peer], NOW_MS)
    assert uses == {"infer": peer}


def test_revoked_tickets_are_invalid() -> None:
    peer = KeyPair.from_seed(b"p" * 32).peer_id

    def lets(issued_at_ms: int, revoked: Access) -> dict[str, str]:
        given = new_ticket(OWNER, NETWORK, peer, ["infer"], 10**14, issued_at_ms)
        shown = [given.SerializeToString(deterministic=True)]
        return dict(
            ticket_grants(shown, NETWORK, OWNER.public_key, [peer], NOW_MS, revoked.revoked)
        )

    terms = Access().without_tickets(peer, NOW_MS)
    assert lets(0, Access()) == lets(NOW_MS + 1, terms) == {"infer": peer}
    assert lets(0, terms) == lets(NOW_MS, terms) == {}  # 0: issued by an earlier version
    # After a year all such tickets have expired, so the revocation is dropped.
    later = terms.without_tickets(OWNER.peer_id, NOW_MS + TICKET_MS_MAX)
    assert [peer for peer, _ in later.revoked] == [OWNER.peer_id]
    for number in range(REVOKED_MAX - 1):
        other = KeyPair.from_seed(number.to_bytes(32)).peer_id
        terms = terms.without_tickets(other, NOW_MS)
    with pytest.raises(SpecError, match="at most 128 peers"):
        terms.without_tickets(OWNER.peer_id, NOW_MS)


def test_commands_install_and_list_tickets(tmp_path: Path) -> None:
    def run(*words: Any) -> str:
        result = CliRunner().invoke(cli, ["ticket", *map(str, words), "--data-dir", str(tmp_path)])
        assert result.exception is None, result.output
        return result.output

    assert "`p2pnet ticket use FILE` adds one" in run("list")
    text = ticket(tmp_path, 10**14)  # wrapped by a mail program, and saved by Notepad
    (tmp_path / "given").write_bytes(f"{text[:76]}\r\n{text[76:]}\r\n".encode("utf-16"))
    assert f"may train {NETWORK} until" in run("use", tmp_path / "given")
    assert f"may train {NETWORK} until" in run("list")
