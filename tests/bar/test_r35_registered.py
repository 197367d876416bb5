"""R35: registered machines train a tiny language model beside strangers, and one turns faulty.

Most tests switch off the random sample, so that the screens alone must find a false update.
"""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest
from invited_machines import OWNER, claim, invite, revoke
from job_swarm import FedSwarm, ended, submitted
from memory_client import MemorySession
from memory_wire import keypair_of
from tiny_language import CONTEXT, SPEC

from p2pnet import AsyncNetwork
from p2pnet.bootstrap.link import parse_link
from p2pnet.community.membership import invitations
from p2pnet.compute.state import decode_state, encode_state
from p2pnet.data.token_samples import write_samples
from p2pnet.hops.tensors import INT8_BLOCK, INT8_CODEC, flat, pack, unpack
from p2pnet.log.jobs import DONE
from p2pnet.rounds.community.member import comparator
from p2pnet.rounds.community.orchestrator import screens, trust
from p2pnet.rounds.planning import round_sizes

pytestmark = [pytest.mark.runs_on("virtual asyncio"), pytest.mark.more]

REGISTERED, INVITED, STRANGER = "wxyz", "i", "s"
MODEL = SPEC | {
    "nodes": [SPEC["nodes"][0], {**SPEC["nodes"][-1], "inputs": ["embed"]}],
    "max_length": CONTEXT,
    "rounds": {"steps": 4},
    "cut_every": 4,
}
CHANGES = {
    "zero": np.zeros_like,
    "scaled": lambda values: 8 * values,
    "flipped": np.negative,
    "random": lambda values: np.random.default_rng(1).permutation(values),
}


class Lab:
    """A community whose trusted node is a. Each kind of volunteer has its own letters."""

    network: AsyncNetwork

    def __init__(self, swarm: FedSwarm) -> None:
        self.swarm = swarm
        self.fault = ""  # of the third update that x makes
        self._sent: list[tuple[str, bytes]] = []

    def send(self, name: str, update: bytes, *, has_standing: bool) -> bytes:
        """What a machine sends in place of its true update."""
        own = [data for author, data in self._sent if author == name]
        others = [data for author, data in self._sent if author != name]
        if has_standing or name != STRANGER:  # whose trial does not count
            self._sent.append((name, update))
        if name != "x" or len(own) != 2 or not self.fault:
            return update
        if self.fault == "stale":
            return own[-1]
        if self.fault == "copied":
            return others[-1]
        tensors, step = decode_state(update)
        for key, packed in tensors.items():
            count = packed.size - 4 * math.ceil(packed.size / (4 + INT8_BLOCK))  # without scales
            values = unpack(packed.data, INT8_CODEC, np.dtype("<f4"), 4 * count)
            tensors[key] = np.frombuffer(pack(flat(CHANGES[self.fault](values)), INT8_CODEC), "u1")
        return encode_state(tensors, step)

    async def train(self, samples: int = 320, batch_size: int = 2, start_max: int = 100) -> None:
        """Trains on samples that count upwards from random tokens."""
        starts = np.random.default_rng(samples).integers(start_max, size=samples)
        data = write_samples(((np.arange(start, start + 14), None) for start in starts), 256)
        await self.network.begin_job((data.x, data.y), epochs=1, batch_size=batch_size, lr=0.002)
        assert (await ended(self.network))["state"] == DONE

    def named_in(self, event: str) -> Counter[str]:
        return Counter(self.swarm.names([each["peer"] for each in self.swarm.emitted(event)]))

    @property
    def counted(self) -> Counter[str]:
        """How many updates of each machine have been committed."""
        rounds = self.swarm.emitted("round_over")
        committed = (each["counted"] for each in rounds if "reason" not in each)
        return Counter(name for authors in committed for name in self.swarm.names(authors))

    async def unverified(self) -> Counter[str]:
        """How many of them the log calls unverified."""
        commit = (await self.swarm.log_of(self.network.info.network_id)).commit
        names = self.swarm.names
        return Counter({names([each.peer_id])[0]: each.updates for each in commit.unverified})


@asynccontextmanager
async def lab_in(path: Path, model: dict[str, Any] = MODEL, **step_s: float) -> AsyncIterator[Lab]:
    names = "a" + REGISTERED + INVITED + STRANGER
    async with FedSwarm(path, names) as swarm:
        lab = Lab(swarm)
        swarm.found("a", sample_registered=True)
        session = MemorySession(swarm, "owner")
        made = await invitations.create(session, OWNER, 4, "lab", registered=True)
        for name in REGISTERED:
            await claim(swarm, parse_link(made["link"]).secret, name)
        await claim(swarm, await invite(swarm, 1, "class"), INVITED)
        for name in names:
            host = swarm[name].host
            host.faults.pseudo_gradient = partial(lab.send, name)
            host.compute.run = partial(_slowly, host.compute.run, step_s.get(name, 1.0))
        lab.network = await submitted(swarm, **model, hosts_min=1)
        yield lab


async def _slowly(run: Any, seconds: float, function: Any, *args: Any) -> Any:
    if function is next:  # a micro-batch
        await asyncio.sleep(seconds)
    return await run(function, *args)


@pytest.fixture(autouse=True)
def all_jobs_are_long(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(round_sizes, "SEQUENTIAL_STEPS_MIN", 1)


@pytest.fixture
def no_sample(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trust, "REGISTERED_RATE", 0.0)


@pytest.mark.usefixtures("no_sample")
@pytest.mark.parametrize("fault", [*CHANGES, "stale", "copied"])
@pytest.mark.release
async def test_a_single_false_update_does_not_count(tmp_path: Path, fault: str) -> None:
    async with lab_in(tmp_path) as lab:
        lab.fault = fault
        await lab.train()
        assert (list(lab.named_in("condemned")), lab.counted["x"]) == (["x"], 2), "it counts"
        assert await lab.unverified()


@pytest.mark.usefixtures("no_sample")
@pytest.mark.parametrize("fault", [*CHANGES, "stale", "copied"])
@pytest.mark.release
async def test_nor_does_a_false_gradient_in_rounds_of_one_step(tmp_path: Path, fault: str) -> None:
    async with lab_in(tmp_path, MODEL | {"rounds": {"steps": 1}, "cut_every": 1}) as lab:
        lab.fault = fault
        # Honest gradients of two samples are correlated only if all samples have tokens in common.
        await lab.train(batch_size=14, start_max=8 if fault == "random" else 100)
        assert (list(lab.named_in("condemned")), lab.counted["x"]) == (["x"], 2), "it counts"


@pytest.mark.release
async def test_only_registered_machines_are_sampled_whatever_their_shares(tmp_path: Path) -> None:
    async with lab_in(tmp_path, w=0.5, x=2.0, y=1.5) as lab:
        await lab.train(800)
        unverified, counted = await lab.unverified(), lab.counted
        assert not any(each["reason"] for each in lab.swarm.emitted("repeated"))
        assert counted.keys() >= {INVITED, STRANGER}
        assert unverified.keys() == set(REGISTERED), "others are sampled"
        assert unverified.total() > sum(counted[name] for name in REGISTERED) / 2
        replays = lab.named_in("repeated")
        for name in REGISTERED + INVITED + STRANGER:
            trials = name == STRANGER
            assert replays[name] == trials + counted[name] - unverified[name]

        await revoke(lab.swarm)
        await lab.train(160)
        assert await lab.unverified() == unverified


async def test_all_updates_are_replayed_if_the_aggregator_cannot_screen(tmp_path: Path) -> None:
    with mock.patch.object(comparator, "sketch_of", return_value=None):
        async with lab_in(tmp_path) as lab:
            await lab.train()
            assert lab.counted.keys() >= set(REGISTERED)
            assert not await lab.unverified(), "unscreened updates pass"


@pytest.mark.usefixtures("no_sample")
@pytest.mark.parametrize(
    ("fault", "screen"),
    [
        ("scaled", "has_usual_norm"),
        ("flipped", "has_usual_cosine"),
        ("random", "has_usual_cosine"),
        ("copied", "is_original"),
    ],
)
async def test_mutant_without_a_screen(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str, screen: str
) -> None:
    monkeypatch.setattr(screens, screen, lambda *_: True)
    with pytest.raises(AssertionError, match="it counts"):
        await test_a_single_false_update_does_not_count(tmp_path, fault)


@pytest.mark.usefixtures("no_sample")
@pytest.mark.parametrize("fault", ["zero", "stale"])  # several screens find each of these
async def test_mutant_without_any_screen(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    for screen in ("has_usual_norm", "has_usual_cosine", "is_original"):
        monkeypatch.setattr(screens, screen, lambda *_: True)
    with pytest.raises(AssertionError, match="it counts"):
        await test_a_single_false_update_does_not_count(tmp_path, fault)


async def test_mutant_that_samples_all(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trust.Trust, "is_screened", lambda *_: True)
    with pytest.raises(AssertionError, match="others are sampled"):
        await test_only_registered_machines_are_sampled_whatever_their_shares(tmp_path)


async def test_mutant_that_needs_no_sketch(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    everybody = [keypair_of(name).peer_id for name in REGISTERED]
    monkeypatch.setattr(screens.Screens, "screen_round", lambda *_: everybody)
    with pytest.raises(AssertionError, match="unscreened updates pass"):
        await test_all_updates_are_replayed_if_the_aggregator_cannot_screen(tmp_path)
