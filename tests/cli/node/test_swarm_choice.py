"""`join` chooses a private swarm unless it is told otherwise, and takes no data into another."""

from __future__ import annotations

import importlib
from collections.abc import Callable
from pathlib import Path

import pytest
import trio
from click.testing import CliRunner

from p2pnet.base.keys import KeyPair
from p2pnet.base.owned_files import find_owned_files
from p2pnet.bootstrap import remote, sources
from p2pnet.bootstrap.link import Link, SwarmLink
from p2pnet.cli import cli
from p2pnet.cli.node import saved_flags, swarm_choice
from p2pnet.cli.node.former_swarm import has_stored
from p2pnet.cli.node.join_flags import JoinFlags
from p2pnet.errors import LocalError, UnreachableError, UsageError
from p2pnet.gossip.snapshot import KnownMember, serialise
from p2pnet.gossip.statements import Versions, build_member_record
from p2pnet.net import identity
from p2pnet.net.network import NotAdmittedError
from p2pnet.node import private_swarm
from p2pnet.node.node_config import NodeConfig
from p2pnet.platforms import system
from p2pnet.platforms.permissions import is_private
from p2pnet.records.swarm_key import swarm_id_of, with_secret

BOB, EVE = (KeyPair.from_seed(bytes([n]) * 32) for n in (1, 2))
BOBS, EVES = (f"/ip4/192.0.2.1/tcp/4001/p2p/{key.peer_id}" for key in (BOB, EVE))
LINK = SwarmLink(swarm_id_of("1" * 32), (BOBS,), "1" * 32)
OTHER = SwarmLink(swarm_id_of("2" * 32), (EVES,), "2" * 32)
COMMUNITY = str(Link("c" * 32, (EVES,)))
PUBLIC = "public"

join_module = importlib.import_module("p2pnet.cli.node.join")
Join = Callable[..., str]


@pytest.fixture
def answers(monkeypatch: pytest.MonkeyPatch) -> dict[str, bool]:
    """Whether the peer at an address accepts strangers. One that is not listed is off."""
    answers = {BOBS: False, EVES: True}

    async def accepts_strangers(peers: sources.Bootstrap, *_: object) -> bool:
        await trio.lowlevel.checkpoint()
        given = [answers[addr] for addr in peers.addrs if addr in answers]
        if given and not any(given):
            raise NotAdmittedError("this swarm is private")
        return bool(given)

    monkeypatch.setattr(swarm_choice, "accepts_strangers", accepts_strangers)
    return answers


@pytest.fixture
def join(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, answers: dict[str, bool]) -> Join:
    """Runs `join` with a fake node. Returns its swarm's secret, PUBLIC, or "" if it has no link."""
    outcomes: list[str] = []

    async def run(config: NodeConfig, flags: JoinFlags, *_: object) -> None:
        await trio.lowlevel.checkpoint()
        identity.load_or_create(tmp_path / "identity")
        flags.remember("")
        if config.has_swarm_link:
            outcomes.append(private_swarm.load_or_create_key(tmp_path).secret)
        else:
            outcomes.append(PUBLIC if config.public else "")

    monkeypatch.delenv("P2PNET_BOOTSTRAP", raising=False)
    monkeypatch.setenv("P2PNET_DATA_DIR", str(tmp_path))
    monkeypatch.setattr(join_module, "_run", run)
    # These would change the process that runs the tests.
    monkeypatch.setattr(join_module, "begin_log", lambda *_: None)
    monkeypatch.setattr(system, "share_heap", lambda: None)

    def join(*flags: str) -> str:
        result = CliRunner().invoke(cli, ["join", *flags], catch_exceptions=False)
        assert result.exit_code == 0, result.output
        return outcomes[-1]

    return join


def store_data(data_dir: Path) -> None:
    identity.load_or_create(data_dir / "identity")
    (data_dir / "blobs").mkdir()
    (data_dir / "blobs" / ("b" * 64)).touch()


def know_bob(data_dir: Path, versions: Versions | None = None) -> None:
    record = build_member_record(BOB, incarnation=1, sequence=0, versions=versions)
    (data_dir / "peers").write_bytes(serialise([KnownMember(record, 0)]))


def test_a_plain_join_starts_a_private_swarm_and_keeps_it(join: Join, tmp_path: Path) -> None:
    secret = join()
    assert len(secret) == 32
    assert join() == join("--forget", "all") == secret
    assert is_private(tmp_path / "swarm")
    assert tmp_path / "swarm" in find_owned_files(tmp_path), "`purge` deletes it"


@pytest.mark.parametrize("way", ["argument", "flag", "list", "command", "variable"])
def test_a_link_is_given_once(
    join: Join, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, way: str
) -> None:
    join()  # as a first try
    link, peers = LINK.written(), tmp_path / "peers.txt"
    peers.write_text(f"{link}  # bob\n{EVES}\n")
    flags = {
        "argument": [link],
        "flag": ["--bootstrap", link],
        "list": ["--bootstrap", str(peers)],
        "command": ["--bootstrap", f"p2pnet join {link}"],
        "variable": [],
    }
    with monkeypatch.context() as patch:
        if way == "variable":
            patch.setenv("P2PNET_BOOTSTRAP", link)
        assert join(*flags[way]) == LINK.secret
    assert join() == LINK.secret
    assert LINK.secret not in (tmp_path / "join.json").read_text()


@pytest.mark.parametrize("flags", [["--public"], ["--bootstrap", EVES]])
def test_an_unused_node_becomes_public_until_that_is_forgotten(
    join: Join, tmp_path: Path, flags: list[str]
) -> None:
    join()
    assert join(*flags) == PUBLIC
    know_bob(tmp_path)
    store_data(tmp_path)
    assert join() == PUBLIC
    assert join("--forget", "public") == join() != PUBLIC
    assert not (tmp_path / "peers").exists()


def test_a_private_swarms_refusal_stores_nothing(join: Join, tmp_path: Path) -> None:
    with pytest.raises(NotAdmittedError):
        join("--bootstrap", BOBS)
    assert not saved_flags.read(tmp_path)
    assert join() != PUBLIC


@pytest.mark.parametrize("is_used", [False, True])
def test_a_node_is_private_until_a_public_swarm_answers(
    join: Join, tmp_path: Path, answers: dict[str, bool], is_used: bool
) -> None:
    del answers[EVES]
    secret = join("--bootstrap", EVES)
    assert join() == secret != PUBLIC
    if is_used:
        store_data(tmp_path)
    answers[EVES] = True
    assert join() == (secret if is_used else PUBLIC)


def test_a_node_with_a_link_takes_addresses_for_its_members(join: Join) -> None:
    join(LINK.written())
    assert join() == join("--bootstrap", BOBS) == join("--bootstrap", EVES) == LINK.secret


def test_addresses_in_the_default_list_move_no_node_that_has_run(
    join: Join, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    secret = join()
    (tmp_path / "default.txt").write_text(EVES)
    monkeypatch.setattr(sources, "clone_list", lambda: tmp_path / "default.txt")
    assert join() == secret


@pytest.mark.parametrize("flags", [[], ["--public"], ["--members", BOB.peer_id]])
def test_a_link_in_the_default_list_moves_no_node_that_is_in_use(
    join: Join, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, flags: list[str]
) -> None:
    before = join(*flags)
    store_data(tmp_path)
    (tmp_path / "default.txt").write_text(OTHER.written())
    monkeypatch.setattr(sources, "clone_list", lambda: tmp_path / "default.txt")
    assert join() == join(*flags) == before


def test_an_unused_node_follows_a_link_in_the_default_list(
    join: Join, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    join()
    (tmp_path / "default.txt").write_text(LINK.written())
    monkeypatch.setattr(sources, "clone_list", lambda: tmp_path / "default.txt")
    assert join() == LINK.secret
    store_data(tmp_path)
    new = SwarmLink(LINK.swarm_id, LINK.hints, "3" * 32)
    (tmp_path / "default.txt").write_text(new.written())
    assert join() == new.secret


def test_an_unreachable_list_makes_no_private_node_public(
    join: Join, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def offline(url: str, bytes_max: int) -> bytes:
        raise UnreachableError("the network is not up yet")

    monkeypatch.setenv("P2PNET_BOOTSTRAP", "https://lists.invalid/peers.txt")
    monkeypatch.setattr(remote, "fetch", lambda *_: LINK.written().encode())
    assert join() == LINK.secret
    (tmp_path / "peers").write_bytes(serialise([]))
    monkeypatch.setattr(remote, "fetch", offline)
    assert join() == LINK.secret


def test_a_list_with_only_its_own_address_makes_no_node_public(join: Join, tmp_path: Path) -> None:
    me = identity.load_or_create(tmp_path / "identity").peer_id
    assert join("--bootstrap", f"/ip4/192.0.2.1/tcp/4001/p2p/{me}") != PUBLIC


@pytest.mark.parametrize("use", [store_data, know_bob])
def test_addresses_move_no_node_that_is_in_use(
    join: Join, tmp_path: Path, caplog: pytest.LogCaptureFixture, use: Callable[[Path], None]
) -> None:
    secret = join()
    use(tmp_path)
    assert join("--bootstrap", EVES) == secret
    assert "stays in its private swarm" in caplog.text


@pytest.mark.parametrize(
    "first",
    [[LINK.written()], [COMMUNITY], ["--members", BOB.peer_id]],
    ids=["swarm", "community", "closed"],
)
@pytest.mark.parametrize("then", [["--public"], [OTHER.written()]], ids=["public", "private"])
def test_stored_data_enters_no_other_swarm(
    join: Join, tmp_path: Path, first: list[str], then: list[str]
) -> None:
    before = join(*first)
    store_data(tmp_path)
    know_bob(tmp_path)
    with pytest.raises(UsageError, match="new --data-dir"):
        join(*then, "--forget", "community", "--forget", "members")
    assert (tmp_path / "peers").exists(), "a refused command changes nothing"
    assert join() == before


def test_a_public_nodes_data_enters_no_private_swarm(join: Join, tmp_path: Path) -> None:
    join("--public")
    store_data(tmp_path)
    know_bob(tmp_path)
    with pytest.raises(UsageError, match="new --data-dir"):
        join(LINK.written())


def test_a_new_link_of_the_same_swarm_keeps_the_data_and_outlasts_the_old_one(
    join: Join, tmp_path: Path
) -> None:
    join(LINK.written())
    store_data(tmp_path)
    new = SwarmLink(LINK.swarm_id, LINK.hints, "3" * 32)
    assert join(new.written()) == new.secret
    assert join(LINK.written()) == new.secret  # as a service file would repeat it
    private_swarm.write_key(tmp_path, with_secret(private_swarm.read_key(tmp_path), "4" * 32))
    assert join(new.written()) == "4" * 32


@pytest.mark.parametrize("flags", [[], ["--bootstrap", BOBS], [LINK.written()]])
def test_a_swarm_from_before_links_keeps_its_members(
    join: Join, tmp_path: Path, flags: list[str]
) -> None:
    store_data(tmp_path)
    know_bob(tmp_path, Versions(1, 1))
    assert join(*flags) != PUBLIC
    assert private_swarm.read_key(tmp_path).known_members == [BOB.peer_id]


def test_an_older_link_does_not_displace_the_current_one(join: Join) -> None:
    older, current = (SwarmLink(LINK.swarm_id, LINK.hints, f"{n + 2}" * 32, n) for n in (1, 2))
    assert join(current.written()) == join(older.written()) == current.secret


def test_a_replaced_link_shuts_out_the_members_from_before_links(
    join: Join, tmp_path: Path
) -> None:
    store_data(tmp_path)
    know_bob(tmp_path, Versions(1, 1))
    key = with_secret(private_swarm.new_key(tmp_path / "bob"), "3" * 32)
    assert join(SwarmLink(key.swarm_id, (BOBS,), key.secret).written()) == key.secret
    assert not private_swarm.read_key(tmp_path).known_members


def test_a_swarm_from_before_links_may_stay_public(join: Join, tmp_path: Path) -> None:
    store_data(tmp_path)
    know_bob(tmp_path, Versions(1, 1))
    assert join("--public") == join() == PUBLIC
    assert (tmp_path / "peers").exists()


def test_a_list_of_members_takes_the_place_of_a_link(join: Join) -> None:
    join()
    assert join("--members", BOB.peer_id, "--bootstrap", BOBS) == ""
    for flag in (LINK.written(), "--public"):
        with pytest.raises(UsageError, match="--members decides"):
            join(flag)


def test_contradicting_links_and_flags_are_refused(join: Join) -> None:
    with pytest.raises(UsageError, match="leave out --public"):
        join(LINK.written(), "--public")
    with pytest.raises(UsageError, match="give only one"):
        join(LINK.written(), "--bootstrap", OTHER.written())
    join(COMMUNITY)
    with pytest.raises(UsageError, match="add --forget community"):
        join(LINK.written())


def test_a_member_restarts_with_its_former_swarms_link_in_its_configuration(
    join: Join, tmp_path: Path
) -> None:
    (tmp_path / "config.toml").write_text(f'bootstrap = "{LINK.written()}"')
    assert join() == LINK.secret
    saved_flags.write(tmp_path, {"community": COMMUNITY})  # as founding one does
    assert join() == ""


def test_a_damaged_key_does_not_open_the_node(join: Join, tmp_path: Path) -> None:
    join(LINK.written())
    (tmp_path / "swarm").write_bytes(b"")
    with pytest.raises(LocalError, match="link that `p2pnet invite` prints"):
        join()


@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_members_link_restores_a_lost_key(join: Join, tmp_path: Path, is_deleted: bool) -> None:
    join(LINK.written())
    store_data(tmp_path)
    know_bob(tmp_path)
    (tmp_path / "swarm").write_bytes(b"")
    if is_deleted:
        (tmp_path / "swarm").unlink()
    with pytest.raises(UsageError, match="names no member that it knows") as refusal:
        join(OTHER.written())
    assert "purge" not in str(refusal.value)
    assert join(LINK.written()) == join() == LINK.secret
    assert has_stored(tmp_path)
