"""Leaving a community frees its files, keeps the keys, and first says what the community loses."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result
from communities import amended, new_community

from p2pnet.base.versioned_files import seal
from p2pnet.bootstrap.link import Link
from p2pnet.cli import cli
from p2pnet.cli.node import membership, saved_flags
from p2pnet.errors import UsageError
from p2pnet.net import identity
from p2pnet.records.charter_risks import risks, while_stopped, without_key
from p2pnet.records.community import Community

ID, DIGEST = "0" * 32, "ab" * 32
LOGS = [f"keeper/{ID}/1", f"hosting/{ID}"]
STORED = [f"blobs/{DIGEST}", f"downloads/{DIGEST}", f"datasets/{ID}", "release", ".release.12"]
KEPT = ["peers", "ports", "config.toml", "thesis.txt", "datasets/photos.zip"]


def key(path: Path) -> Any:
    return identity.load_or_create(path)


def member(data_dir: Path, *, trusted: int = 0, governs: bool = False) -> Community:
    """Fills a data dir. Its node is one of `trusted` nodes, or with 0 a volunteer."""
    node, user = key(data_dir / "identity"), key(data_dir / "owner")
    others = [key(data_dir.parent / f"other{n}").peer_id for n in range(2)]
    nodes = [node.peer_id, *others][:trusted] or others
    community = new_community(nodes, **({"governor": user} if governs else {}))
    assert community.charter is not None
    for name in (*LOGS, *STORED, *KEPT, f"services/{community.community_id}"):
        (data_dir / name).parent.mkdir(parents=True, exist_ok=True)
        (data_dir / name).write_bytes(b"#" * 1024)
    signed = community.charter.signed.SerializeToString(deterministic=True)
    (data_dir / "services" / community.community_id).write_bytes(seal(b"serv", 1, signed))
    saved_flags.write(data_dir, {"community": str(Link(community.community_id))})
    return community


def run(data_dir: Path, *words: str, answer: str = "") -> Result:
    return CliRunner().invoke(cli, [*words, "--data-dir", str(data_dir)], answer)


def present(data_dir: Path) -> list[str]:
    return [name for name in (*LOGS, *STORED, *KEPT) if (data_dir / name).exists()]


@pytest.fixture
def home(tmp_path: Path) -> Path:
    return tmp_path / "node"


def test_a_volunteer_is_not_asked_and_keeps_its_keys(home: Path) -> None:
    member(home)
    keys = [(home / name).read_bytes() for name in ("identity", "owner")]
    row = json.loads(run(home, "community", "leave", "--json").stdout)
    assert [row[key] for key in ("name", "deleted", "size_bytes")] == ["club", 7, 7 * 1024]
    assert not row["warnings"]
    assert present(home) == KEPT
    assert [(home / name).read_bytes() for name in ("identity", "owner")] == keys
    assert "freed 0 B" in run(home, "community", "leave").output


def test_without_a_community_nothing_happens(home: Path) -> None:
    assert "not a member" in str(run(home, "community", "leave").exception)
    assert not home.exists()


@pytest.mark.parametrize("next_command", [["community", "leave"], ["join"]])
def test_an_interrupted_deletion_is_finished(
    home: Path, monkeypatch: pytest.MonkeyPatch, next_command: list[str]
) -> None:
    def interrupted(data_dir: Path, files: list[Path]) -> None:
        files[0].unlink()
        raise KeyboardInterrupt

    member(home)
    with monkeypatch.context() as patch:
        patch.setattr(membership, "delete", interrupted)
        assert run(home, "community", "leave").exit_code == 1
    assert "has left club" in run(home, *next_command).output
    assert present(home) == KEPT


def test_join_does_not_begin_a_deletion(home: Path) -> None:
    member(home, trusted=1)
    (home / saved_flags.LEFT).touch()
    assert "has left club" in run(home, "join").output
    assert present(home) == [*LOGS, *STORED, *KEPT]


@pytest.mark.parametrize(
    ("command", "of_key"),
    [(["community", "leave"], "Your key stays"), (["purge"], "frozen for ever")],
)
def test_the_founder_is_told_what_is_lost_and_then_asked(
    home: Path, command: list[str], of_key: str
) -> None:
    member(home, trusted=1, governs=True)
    refused = run(home, *command, answer="n\n")
    assert isinstance(refused.exception, UsageError)
    before_question = refused.stderr.partition("[y/N]")[0]
    for text in ("the only trusted node of club", "all releases", "the only governor", of_key):
        assert text in before_question
    assert present(home) == [*LOGS, *STORED, *KEPT]
    assert not saved_flags.has_left(home)
    assert run(home, *command, answer="y\n").exit_code == 0
    assert not {*LOGS, *STORED} & {*present(home)}


@pytest.mark.parametrize(("trusted", "loss"), [(2, "training stops"), (3, "fewer of them may")])
def test_one_of_several_trusted_nodes_keeps_its_votes(home: Path, trusted: int, loss: str) -> None:
    member(home, trusted=trusted)
    assert loss in run(home, "community", "leave", "--yes").stderr
    assert present(home) == [*LOGS, *KEPT]


def test_stopping_matters_only_without_a_majority(tmp_path: Path) -> None:
    a, b, c = (key(tmp_path / name).peer_id for name in "abc")
    club = new_community([a, b, c])
    assert not [*while_stopped(club, a, {a, b, c}), *while_stopped(club, "volunteer", ())]
    assert "only 1 of its 3" in next(while_stopped(club, a, {a, b}))
    assert "the only trusted node" in next(while_stopped(club, a, {a}))


def test_two_of_three_survives_one_loss(tmp_path: Path) -> None:
    ann, bob, cleo = (key(tmp_path / name) for name in "abc")
    alone = new_community([ann.peer_id], ann)
    two = amended(alone, ann, add=(bob.public_key,), trust=(bob.peer_id,))
    three = new_community([each.peer_id for each in (ann, bob, cleo)], ann)
    assert [text[:22] for text in risks(alone.charter)] == [
        "With only one governor", "With only one trusted "
    ]  # fmt: skip
    assert [text[:27] for text in risks(two.charter)] == ["With only two trusted nodes"]
    assert not risks(three.charter, alone.charter), "its governors are unchanged"
    assert "The others can replace you" in next(without_key(two, ann.peer_id))
