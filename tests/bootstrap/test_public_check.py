"""A stranger's connection tells a public swarm from a private one, and both from silence."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from p2pnet.base.keys import KeyPair
from p2pnet.bootstrap import public_check
from p2pnet.bootstrap.public_check import accepts_strangers
from p2pnet.bootstrap.sources import Bootstrap, HivemindSource
from p2pnet.dht.wire import KAD_PROTOCOL
from p2pnet.errors import UnreachableError
from p2pnet.net.libp2p import open_network
from p2pnet.net.multiaddr import named
from p2pnet.net.network import NotAdmittedError
from p2pnet.records.swarm_key import LinkHolders
from p2pnet.v1.swarm_pb2 import SwarmKey

pytestmark = pytest.mark.runs_on("trio")

KEY = SwarmKey(swarm_id="1" * 32, secret="1" * 32)


@asynccontextmanager
async def peer(*, is_public: bool) -> AsyncIterator[str]:
    keypair = KeyPair.from_seed(bytes([is_public]) * 32)
    holders = None if is_public else LinkHolders(keypair.peer_id, KEY)
    async with open_network(keypair, listen=["/ip4/127.0.0.1/tcp/0"], membership=holders) as opened:
        yield named(opened.addrs(), keypair.peer_id)[0]


async def test_one_acceptance_counts_and_silence_is_no_refusal() -> None:
    async with peer(is_public=True) as public, peer(is_public=False) as private:
        assert await accepts_strangers(Bootstrap((private, public)), KAD_PROTOCOL)
        with pytest.raises(NotAdmittedError, match="this swarm is private"):
            await accepts_strangers(Bootstrap((private,)), KAD_PROTOCOL)
    assert not await accepts_strangers(Bootstrap((private, public)), KAD_PROTOCOL)


async def test_the_nodes_introduced_in_a_hivemind_swarm_are_asked(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    peers = Bootstrap((), hivemind_swarms=(HivemindSource("main", ()),))
    async with peer(is_public=True) as public:
        found = [SimpleNamespace(addrs=(public,))]
        look_up = AsyncMock(side_effect=[UnreachableError("it is down"), found])
        monkeypatch.setattr(public_check, "BOOTSTRAP_LOOKUP", SimpleNamespace(load=lambda: look_up))
        assert not await accepts_strangers(peers, KAD_PROTOCOL)
        assert await accepts_strangers(peers, KAD_PROTOCOL)
