"""R39's community: full nodes in memory, with two signers and the tasks that free their disks."""

from __future__ import annotations

import asyncio
from collections import Counter
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import numpy as np
from charter_club import User
from community_club import Club
from job_swarm import FedSwarm, data, ended
from memory_swarm import NOTICE_S, Node
from released_models import MODEL_BYTES, TOKENS, X

from p2pnet.client.inference.held_release import held_model
from p2pnet.client.release_checks import digest_of
from p2pnet.community.releases.release_deltas import ReleaseDeltaRole
from p2pnet.graph.adapters import adapters_of
from p2pnet.records.member_keys import fingerprint
from p2pnet.storage.volunteer_cache import VolunteerCache
from p2pnet.vnode.inference.release_follower import FOLLOW_RETRY_MAX_S, RELEASE_EVERY_S

FOUNDER, HEIR, STEADY, SLEEPER, UNPATCHED = "a", "n", "x", "y", "o"
MEMBERS = STEADY + SLEEPER + UNPATCHED


class WeeklyCommunity(Club):
    """Every node has memory for one model. UNPATCHED cannot merge patches.

    Attributes:
        received: the bytes of blobs that each peer has downloaded.
        outputs: of each model, by its name, as the trusted node has computed them.
        held: the name of the model that each member should have.
    """

    def __init__(self, swarm: FedSwarm, received: Counter[str]) -> None:
        for name in FOUNDER + HEIR + MEMBERS:
            node = swarm.add(name, memory_limit_bytes=MODEL_BYTES * 3 // 2)
            node.machine.on_boot.append(partial(self._booted, node))
        super().__init__(swarm, FOUNDER)
        self.received, self.trusted = received, FOUNDER
        self.outputs: dict[str, Any] = {}
        self.held: dict[str, str] = {}
        self.accepted: set[str] = set()
        self.adapter_bytes = self.weeks = 0
        for node in swarm.nodes.values():
            self._booted(node)

    def _booted(self, node: Node) -> None:
        """Starts what a real node's roles start, and a simulated node leaves out."""

        def start() -> None:
            self.swarm._feed(node)
            node.host.start()
            node.blobs.reclaimer.start()
            VolunteerCache(node, node.blobs).start()
            context = mock.Mock(keypair=node.keypair, policy=node.policy, on_trio=lambda ask: ask())
            context.dht.lists.known = self.founder.session.lists
            role = SimpleNamespace(replica=node.log_replica, store=node.store)
            ReleaseDeltaRole(context, SimpleNamespace(find=lambda _: role)).start()

        if node.name == UNPATCHED:
            node.store.apply = None
        node.loop.enter(start)

    async def begin(self, model: Path) -> None:
        """Imports the base, which all members then use, and adds the second signer."""
        base = await self.founder.import_model(model, name="lm", weights="int4")
        self.outputs["lm"] = await base(X)
        await self.decide(add_governors=self.bob.owner().peer_id, threshold=2)
        for name in MEMBERS:
            self.held[name] = "lm"
            await self.check_answer(name, "lm")

    def user(self, name: str) -> User:
        """A client on that node's machine."""
        return User(self.swarm, name, self.founder.session.lists)

    def running(self, names: str) -> str:
        return "".join(name for name in names if not self.swarm[name].dead)

    async def switch_off(self, names: str) -> None:
        for peer_id in self.ids(names):
            self.swarm.kill(peer_id)
        await asyncio.sleep(2 * NOTICE_S)

    async def switch_on(self, names: str) -> None:
        for peer_id in self.ids(names):
            self.swarm.restart(peer_id)
        await asyncio.sleep(2 * RELEASE_EVERY_S)

    # The governors

    async def decide(self, **changes: Any) -> None:
        await asyncio.sleep(1)  # a proposal's version is its time
        proposal = await self.founder.propose(**changes)
        confirmed = [fingerprint(peer_id) for peer_id in changes.get("add_trusted", ())]
        signed = await self.bob.sign(proposal["id"], compare=False, fingerprints=confirmed)
        assert signed["stage"] == "decided"

    async def release(self, start: str = "lm") -> None:
        """Accepts two contributions with one signature, trains an adapter, and releases it."""
        self.weeks += 1
        await self.founder.propose(add_data=await self._contribute())
        await self.decide(add_data=await self._contribute())
        assert set((await self.bob.charter())["datasets"]) == self.accepted
        base, name = await self.founder.network(start), f"week{self.weeks}"
        adapter = await base.adapter(2, lr=0.002 * self.weeks, rounds=1, name=name)
        await adapter.begin_job((TOKENS[:4], TOKENS[:4]), batch_size=4)
        assert (await asyncio.wait_for(ended(adapter), 300))["state"] == "done"
        layers = adapters_of(await adapter.graph()).values()
        self.adapter_bytes = sum(layer.param_bytes for layer in layers)
        self.received.clear()
        await self.decide(release="latest", of=name, compare=False)
        released = await self.bob.network("club")
        outputs = await released(X)
        assert not any(np.array_equal(outputs, earlier) for earlier in self.outputs.values())
        self.outputs[released.name] = outputs

    async def _contribute(self) -> str:
        number = len(self.accepted)
        rows = tuple(column[number:] for column in data())
        dataset_id = (await self.bob.register_data(f"rows{number}", rows))["dataset_id"]
        self.accepted.add(dataset_id)
        return dataset_id

    # What must hold

    async def check_followed(self, members: str) -> None:
        """These members and the trusted nodes get weights with the signed digest."""
        release, info = self.swarm.community.release, (await self.bob.network("club")).info
        states = (await self.swarm.log_of(info.network_id)).genesis.states
        for name in members + self.trusted:
            async with asyncio.timeout(2 * FOLLOW_RETRY_MAX_S):
                while await self.held_by(name) != release.name:  # noqa: ASYNC110
                    await asyncio.sleep(RELEASE_EVERY_S)
            self.held[name] = release.name
            # Without a session, it can read only that node's disk.
            digest = await digest_of(None, info, states, self.swarm[name].store)
            assert digest == release.model_digest

    async def held_by(self, name: str) -> str:
        held = await held_model(self.user(name).session)
        return held.name if held else ""

    def check_traffic(self, members: str) -> None:
        for peer_id in self.ids(members):
            assert 0 < self.received[peer_id] <= 1.5 * self.adapter_bytes, "more than the patches"

    async def check_answer(self, name: str, model: str = "club") -> None:
        network = await self.user(name).chat_model(model, local=True)
        assert np.array_equal(await network(X), self.outputs[self.held[name]])

    async def check_alone(self) -> None:
        """After a power cut, each member answers while it is the only machine."""
        were_running = self.running(FOUNDER + HEIR + MEMBERS)
        await self.switch_off(were_running)
        for name in MEMBERS:
            await self.switch_on(name)
            await self.check_answer(name)
            await self.switch_off(name)
        await self.switch_on(were_running)
