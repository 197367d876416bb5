"""`p2pnet.Node`, `watch` and a trio client on real processes, and the example of the first two."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import Iterator
from contextlib import aclosing, closing
from pathlib import Path
from typing import Any

import psutil
import pytest
import trio
from small_network import SMALL, batch, plain
from swarm import LOOPBACK, START_S, Swarm, environment, until

import p2pnet
from p2pnet.base.datadir import DataDir
from p2pnet.errors import LocalError, UsageError

EXAMPLE = Path(__file__).resolve().parents[3] / "examples" / "watch_vnode.py"
ON_LOOPBACK: dict[str, Any] = {"listen": LOOPBACK, "no_lan": True, "no_port_mapping": True}
WATCH_S = 120.0
FORKING_PROGRAM = f"""
import multiprocessing, signal, sys, p2pnet
with p2pnet.Node(data_dir=sys.argv[1], memory=0, **{ON_LOOPBACK!r}):
    worker = multiprocessing.get_context("fork").Process(target=signal.pause)
    worker.start()
    print(worker.pid, flush=True)
    signal.pause()
"""


@pytest.fixture(autouse=True)
def own_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in os.environ if name.startswith("P2PNET_")]:
        monkeypatch.delenv(name)
    for name, value in environment(tmp_path).items():
        monkeypatch.setenv(name, value)


@pytest.fixture
def swarm(tmp_path: Path) -> Iterator[Swarm]:
    with Swarm(tmp_path) as swarm:
        swarm.grow(1)
        yield swarm


def assert_stopped(data_dir: Path) -> None:
    with closing(DataDir(data_dir)) as data:
        data.open()


@pytest.mark.more
def test_the_example_joins_and_sees_a_vnode_move(swarm: Swarm, tmp_path: Path) -> None:
    swarm.grow(1)
    nodes = swarm.nodes
    (host,) = nodes[0].client.submit(SMALL).locate("fc1")
    leaving, staying = sorted(nodes, key=lambda node: node.peer_id != host["peer_id"])
    (home := tmp_path / ".p2pnet").mkdir(mode=0o700)
    flags = f'listen = "{LOOPBACK}"\nno-lan = true\nno-port-mapping = true\ndevice = "cpu"\n'
    (home / "config.toml").write_text(flags)

    example = swarm.start([sys.executable, str(EXAMPLE), str(swarm.bootstrap), "small", "fc1"])
    me = example.next_line().split()[-1]
    assert example.next_line().strip() == f"3 members; fc1 is on {leaving.peer_id}"
    leaving.leave()
    assert example.wait() == 0, example.describe()
    while " moved to " not in (line := example.next_line()):
        assert line.strip() == f"{leaving.peer_id} is gone"
    assert line.split()[3].rstrip(":") in (me, staying.peer_id)
    assert_stopped(home)


@pytest.mark.more
@pytest.mark.runs_on("trio")
async def test_a_trio_program_hosts_trains_and_hands_over_when_it_is_cancelled(
    swarm: Swarm, tmp_path: Path
) -> None:
    (other,) = swarm.nodes

    async def batches() -> Any:
        for step in (1, 2, 3):
            await trio.lowlevel.checkpoint()
            yield batch(step)

    node = p2pnet.Node(other.link, data_dir=tmp_path / "own", device="cpu", **ON_LOOPBACK)
    async with (
        p2pnet.AsyncClient(other.link, data_dir=tmp_path / "own") as client,
        aclosing(client.watch(for_s=WATCH_S)) as members,
    ):
        assert await anext(members) == p2pnet.Snapshot({other.peer_id: ""}, {})
        with trio.CancelScope() as scope:
            async with node, p2pnet.AsyncClient(data_dir=node.data_dir) as own:
                me = node.peer_id
                assert await anext(members) == p2pnet.MemberJoined(me, "")
                net = await own.submit(SMALL, hosts_min=2)
                await net.train(batches())
                moves = client.watch("small", for_s=WATCH_S)
                hosts = dict((await anext(moves)).hosts["small"])
                assert me in hosts.values()
                scope.cancel()
                await net.train_step(*batch(4))
        assert scope.cancelled_caught
        assert_stopped(node.data_dir)
        assert await anext(members) == p2pnet.MemberLeft(me, "")
        async with aclosing(moves):
            while me in hosts.values():
                if isinstance(move := await anext(moves), p2pnet.VNodeMoved):
                    assert hosts[move.vnode] == move.from_host
                    hosts[move.vnode] = move.to_host
        assert await (await client.network("small")).digest() == plain(3)[0]


@pytest.mark.more
def test_ctrl_c_stops_the_node_and_a_second_node_is_refused(tmp_path: Path) -> None:
    def interrupted() -> None:
        with p2pnet.Node(data_dir=tmp_path / "own", memory=0, **ON_LOOPBACK) as node:
            with pytest.raises(LocalError, match="another node is running"):
                p2pnet.Node(node.link, data_dir=node.data_dir).__enter__()
            signal.raise_signal(signal.SIGINT)

    with pytest.raises(KeyboardInterrupt):
        interrupted()
    assert_stopped(tmp_path / "own")


@pytest.mark.more
def test_the_node_leaves_when_a_program_with_forked_workers_is_killed(tmp_path: Path) -> None:
    with Swarm(tmp_path) as swarm:
        program = swarm.start([sys.executable, "-c", FORKING_PROGRAM, str(tmp_path / "own")])
        worker = psutil.Process(int(program.next_line()))
        children = psutil.Process(program.popen.pid).children()
        (node,) = (child for child in children if child != worker)

        def has_left() -> bool:
            try:
                return node.status() == psutil.STATUS_ZOMBIE
            except psutil.NoSuchProcess:
                return True

        try:
            program.popen.kill()
            until(has_left, START_S, "the node leaves")
        finally:
            worker.kill()


@pytest.mark.more
@pytest.mark.runs_on("asyncio")
async def test_a_node_that_does_not_start_says_why_and_leaves_nothing(tmp_path: Path) -> None:
    async def start(*bootstrap: str, **flags: Any) -> None:
        async with p2pnet.Node(bootstrap, data_dir=tmp_path / "own", **flags, **ON_LOOPBACK):
            pass

    with pytest.raises(UsageError, match=r"^No such option.*--memroy"):
        await start(memroy="1GiB")
    with pytest.raises(LocalError, match=r"^the node did not start: .*absent\.txt"):
        await start(str(tmp_path / "absent.txt"))
    starting = asyncio.create_task(start())
    await asyncio.sleep(0)
    starting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await starting
    assert_stopped(tmp_path / "own")
