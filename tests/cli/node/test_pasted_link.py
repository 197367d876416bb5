"""A pasted link or a new limit restarts a node, or leaves it running and says why."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio
from memory_wire import keypair_of

from p2pnet.bootstrap.link import Link
from p2pnet.cli.node.rejoin import Restarts, restart_as_member
from p2pnet.errors import UsageError
from p2pnet.net import identity
from p2pnet.node.node_config import LimitFlag, NodeConfig

OLD, NEW = (f"/ip4/127.0.0.1/tcp/1/p2p/{keypair_of(name).peer_id}" for name in "ab")  # not dialled
SECRET = "5" * 32
LINK = Link("c" * 32, (NEW,), is_private=True).with_secret(SECRET)


def running(data_dir: Path, community: str = "", **config: Any) -> Any:
    return SimpleNamespace(
        config=NodeConfig(data_dir, name="attic", bootstrap=(OLD,), lan=True, **config),
        policy=lambda: SimpleNamespace(
            community_id=community, name=community, awaits_charter=False
        ),
        directory=data_dir,
        urls={"dashboard": "http://127.0.0.1:8123"},
        stop=trio.Event(),
        trio_token=SimpleNamespace(run_sync_soon=lambda call: call()),
    )


@pytest.mark.parametrize(
    "pasted",
    [LINK, f"p2pnet join '{LINK}' --dashboard", f"Join us: <{LINK[:70]}\n{LINK[70:]}>"],
    ids=["link", "command", "mail"],
)
def test_the_node_restarts_with_only_the_communitys_peers(tmp_path: Path, pasted: str) -> None:
    restart_as_member(node := running(tmp_path), pasted, "")
    config = node.next_config
    assert node.stop.is_set()
    assert (config.bootstrap, config.lan, config.community.secret) == ((NEW,), False, SECRET)
    assert (config.name, config.dashboard, config.api) == ("attic", "127.0.0.1:8123", "")
    assert SECRET not in str(config.bootstrap_sources)


def test_a_member_can_paste_a_new_invitation(tmp_path: Path) -> None:
    restart_as_member(node := running(tmp_path, "c" * 32), LINK, "bob")
    assert (node.next_config.community.secret, node.next_config.name) == (SECRET, "bob")


def test_a_node_that_cannot_join_keeps_running(tmp_path: Path) -> None:
    used = tmp_path / "used"
    (used / "blobs").mkdir(parents=True)
    (used / "blobs" / ("0" * 64)).touch()
    identity.load_or_create(used / "identity")
    for node, pasted, words in (
        (running(tmp_path), "hello", "no link"),
        (running(tmp_path), LINK[:-1], "truncated"),
        (running(tmp_path), f"p2pnet join {LINK} --kad-protocol /x", "further flags"),
        (running(tmp_path, "club"), LINK, "member of club already"),
        (running(tmp_path, service="d" * 32), LINK, "--service"),
        (running(used), LINK, "data of another swarm"),
    ):
        with pytest.raises(UsageError, match=words):
            restart_as_member(node, pasted, "")
        assert not node.stop.is_set()


def test_limits_are_checked_as_flags_are(tmp_path: Path) -> None:
    flags = [LimitFlag(key, "") for key in ("memory", "cpus", "bandwidth-up")]
    flags += [LimitFlag("disk", "1GiB"), LimitFlag("hours", "01:00-02:00", "config.toml")]
    node = running(tmp_path, disk_bytes=1 << 30, limit_flags=tuple(flags))
    for texts, words in (
        ({"memory": "4"}, "give a unit, as in 4GB"),
        ({"memory": "4B"}, "no VNode fits into 4 B"),
        ({"memory": "much"}, "--memory: 'much' is not a size"),
        ({"cpus": "nan"}, "--cpus: "),
        ({"bandwidth-up": "1kbit"}, "at least 1Mbit"),
        ({"hours": ""}, "is set in config.toml"),
        ({"public": "yes"}, "no such limit"),
    ):
        with pytest.raises(UsageError, match=words):
            Restarts(node).change_limits(texts)
    assert not Restarts(node).change_limits({"disk": "1GiB", "hours": "01:00-02:00"})
    assert not node.stop.is_set()
    assert Restarts(node).change_limits({"memory": "2GiB", "cpus": "1.5", "disk": ""})
    config = node.next_config
    assert (config.memory_bytes, config.cpus, config.disk_bytes) == (2 << 30, 1.5, 64 << 30)
    assert (config.bootstrap, config.dashboard) == ((OLD,), "127.0.0.1:8123")
