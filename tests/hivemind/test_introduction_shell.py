"""The node's introduction stays published and current while node and gateway run."""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections.abc import Sequence
from contextlib import suppress

import pytest

from p2pnet.base.clock import wall_ms
from p2pnet.base.keys import KeyPair
from p2pnet.bootstrap.introduction import OpenIntroduction, make_introduction, open_introduction
from p2pnet.errors import UsageError
from p2pnet.hivemind.swarm.dht_entries import Stored
from p2pnet.hivemind.swarm.introduction_shell import (
    ADDRS_CHECK_S,
    INTRODUCE_RETRY_S,
    INTRODUCTION_TTL_S,
    REINTRODUCE_S,
    run_introducing,
)
from p2pnet.v1 import control_pb2

pytestmark = pytest.mark.runs_on("virtual asyncio")

KEYPAIR = KeyPair.from_seed(bytes([5]) * 32)


class Node:
    """A fake node session."""

    def __init__(self) -> None:
        self.addrs = ["/ip4/10.0.0.5/tcp/4001"]
        self.gone = False

    async def ask_node(self, request: control_pb2.IntroduceRequest) -> control_pb2.IntroduceReply:
        if self.gone:
            raise UsageError("the local node does not answer")
        signed = make_introduction(
            KEYPAIR, name=request.name, addrs=self.addrs, kad_protocol="/kad",
            valid_s=request.valid_s, wall_ms=wall_ms(),
        )  # fmt: skip
        return control_pb2.IntroduceReply(introduction=signed)


class Daemon:
    """A fake swarm that accepts or rejects stores."""

    def __init__(self) -> None:
        self.starts = 1
        self.takes = True
        self.stored: list[tuple[float, Stored]] = []

    async def store(self, items: Sequence[Stored]) -> int:
        now = asyncio.get_running_loop().time()
        self.stored += [(now, item) for item in items]
        return len(items) if self.takes else 0

    def last(self) -> OpenIntroduction:
        _, item = self.stored[-1]
        assert (item.key, item.subkey) == ("p2pnet.lab.bootstrap", KEYPAIR.peer_id)
        found = open_introduction(item.value, "lab", wall_ms())
        assert item.expires_unix_s == found.expires_unix_ms / 1000
        return found


class Gateway:
    """Runs the announcing task between a fake node and a fake swarm."""

    def __init__(self) -> None:
        self.node = Node()
        self.daemon = Daemon()

    async def __aenter__(self) -> Gateway:
        running = run_introducing(self.node, self.daemon, "lab")  # type: ignore[arg-type]
        self.task = asyncio.create_task(running)
        await asyncio.sleep(0.1)
        return self

    async def __aexit__(self, *_: object) -> None:
        self.task.cancel()
        with suppress(asyncio.CancelledError):
            await self.task


async def test_introduction_is_renewed_well_before_it_expires() -> None:
    async with Gateway() as gateway:
        assert gateway.daemon.last().addrs == (f"/ip4/10.0.0.5/tcp/4001/p2p/{KEYPAIR.peer_id}",)
        await asyncio.sleep(600)
        times = [at for at, _ in gateway.daemon.stored]
        gaps = [b - a for a, b in itertools.pairwise(times)]
        assert 600 / (REINTRODUCE_S + ADDRS_CHECK_S) - 1 <= len(gaps) <= 600 / REINTRODUCE_S
        assert max(gaps) <= REINTRODUCE_S + ADDRS_CHECK_S < INTRODUCTION_TTL_S / 2


async def test_changes_are_published_immediately() -> None:
    async with Gateway() as gateway:
        gateway.node.addrs = ["/ip4/10.0.0.6/tcp/4001", "/ip4/127.0.0.1/tcp/1"]
        await asyncio.sleep(ADDRS_CHECK_S)
        assert len(gateway.daemon.stored) == 2
        assert gateway.daemon.last().addrs == (f"/ip4/10.0.0.6/tcp/4001/p2p/{KEYPAIR.peer_id}",)
        gateway.daemon.starts = 2  # if it was the swarm's only peer, the record is lost
        await asyncio.sleep(ADDRS_CHECK_S)
        assert len(gateway.daemon.stored) == 3


async def test_a_rejection_is_logged_once_and_retried(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.WARNING)
    async with Gateway() as gateway:
        gateway.daemon.takes = False
        gateway.node.addrs = ["/ip4/10.0.0.7/tcp/4001"]
        await asyncio.sleep(100)
        assert len(gateway.daemon.stored) >= 100 / (ADDRS_CHECK_S + INTRODUCE_RETRY_S)
        messages = [r.getMessage() for r in caplog.records if r.levelno >= logging.WARNING]
        assert len(messages) == 1
        assert "did not accept" in messages[0]
        gateway.daemon.takes = True
        await asyncio.sleep(ADDRS_CHECK_S + INTRODUCE_RETRY_S)
        tries = len(gateway.daemon.stored)
        await asyncio.sleep(REINTRODUCE_S / 2)
        assert len(gateway.daemon.stored) == tries


async def test_the_task_fails_with_the_reason_without_a_node() -> None:
    async with Gateway() as gateway:
        gateway.node.gone = True
        with pytest.raises(UsageError, match="does not answer"):
            await asyncio.wait_for(asyncio.shield(gateway.task), 2 * ADDRS_CHECK_S)
        gateway.task = asyncio.create_task(asyncio.sleep(0))
