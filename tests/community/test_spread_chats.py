"""Chats of independent clients are spread evenly over a release's hosts, and stay there."""

from __future__ import annotations

import asyncio
from collections import Counter
from pathlib import Path

import pytest
from community_club import founded
from memory_client import MemorySession
from objective_jobs import write_model

from p2pnet.client.inference.held_release import held_model
from p2pnet.vnode.inference.release_follower import RELEASE_EVERY_S, REPLICA_AFTER_S

pytestmark = [pytest.mark.runs_on("virtual asyncio"), pytest.mark.more]


async def test_chats_are_spread_over_three_hosts(tmp_path: Path) -> None:
    async with founded(tmp_path, "abc") as club:
        swarm = club.swarm
        await club.network.cancel()
        await club.founder.import_model(write_model(tmp_path / "model"), name="lm")
        await club.founder.propose(release="latest", of="lm", compare=False)
        swarm["z"].blobs.last_trained = club.network.info.network_id
        for name in "abcz":
            swarm[name].loop.enter(swarm[name].host.start)
        await asyncio.sleep(REPLICA_AFTER_S + 4 * RELEASE_EVERY_S)
        volunteer = MemorySession(swarm, "z")
        assert await held_model(volunteer), "a volunteer follows without ever chatting"
        assert not swarm["z"].host.working_for()

        async def hosts_of(chat) -> list[str]:
            del swarm.sent_calls[:]
            async for _ in chat.chat("Hi", tokens=3, temperature=0):
                pass
            asked = {call.to for call in swarm.sent_calls if call.method == "VNode/Forward"}
            return swarm.names(asked)

        chats = [await club.bob.chat_model("club") for _ in range(12)]
        first = [await hosts_of(chat) for chat in chats]
        assert Counter(host for (host,) in first) == {"a": 4, "b": 4, "c": 4}
        assert [await hosts_of(chat) for chat in reversed(chats)] == first[::-1]


async def test_a_running_server_uses_hosts_that_come_later(tmp_path: Path) -> None:
    """Its idle sessions are all on the first host, and each has the start of any new prompt."""
    async with founded(tmp_path, "abc") as club:
        swarm = club.swarm
        await club.network.cancel()
        await club.founder.import_model(write_model(tmp_path / "model"), name="lm")
        await club.founder.propose(release="latest", of="lm", compare=False)
        model = await club.bob.chat_model("club")

        async def chat(question: str) -> None:
            async for _ in model.chat(question, tokens=3, temperature=0):
                pass

        async def hosts_of_chats(subject: str) -> set[str]:
            del swarm.sent_calls[:]
            await asyncio.gather(*(chat(f"{subject} {number}") for number in range(12)))
            return {call.to for call in swarm.sent_calls if call.method == "VNode/Forward"}

        assert len(await hosts_of_chats("Hi")) == 1
        for name in "abc":
            swarm[name].loop.enter(swarm[name].host.start)
        await asyncio.sleep(REPLICA_AFTER_S + 4 * RELEASE_EVERY_S)
        await hosts_of_chats("Why")
        assert len(await hosts_of_chats("Is")) == 3
