"""R35: a link leaks, and more machines claim its seats than there are, all at once.

Each asks a random one of three trusted nodes, which restart and are partitioned meanwhile. Then a
machine is banned, and the invitation is revoked, each while one trusted node is off.

Short form: 9 machines and 4 seats. Full form: 80 machines and 60 seats. The form with real
processes is tests/cluster/stories/test_private_community.py.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from invited_machines import ban, claim, invite, isolate, revoke
from memory_swarm import MemorySwarm
from memory_wire import keypair_of
from scale import Scale, first

from p2pnet.node.community import seats_shell
from p2pnet.node.community.seats_shell import EXCHANGE_EVERY_S

pytestmark = pytest.mark.runs_on("virtual asyncio")

TRUSTED = "abc"
SETTLED_S = EXCHANGE_EVERY_S + 1


async def rush(swarm: MemorySwarm, secret: str, machines: list[str], seed: int) -> set[str]:
    """Returns the machines that any trusted node has ever told that they have a seat."""
    rng, seated = random.Random(seed), set[str]()
    swarm.latency_s = lambda call: rng.random() / 10

    async def keep_claiming(machine: str) -> None:
        for _ in range(5):
            if await claim(swarm, secret, machine, rng.choice(TRUSTED)) == "SEATED":
                seated.add(machine)

    async def disturb() -> None:
        for _ in range(4):
            isolate(swarm, rng.choice(["", *TRUSTED]))
            await asyncio.sleep(rng.random())
            swarm[rng.choice(TRUSTED)].machine.restart()

    await asyncio.gather(disturb(), *map(keep_claiming, machines))
    isolate(swarm, "")
    await asyncio.sleep(SETTLED_S)
    return seated


@asynccontextmanager
async def missed_by(swarm: MemorySwarm, name: str) -> AsyncIterator[None]:
    """One trusted node is off during the block, and afterwards all of them restart."""
    swarm.kill(swarm[name].peer_id)
    await asyncio.sleep(5)
    yield
    for peer in swarm.nodes:
        swarm.restart(peer)
    await asyncio.sleep(SETTLED_S)


async def run(path: Path, seed: int, count: int = 9, seats: int = 4) -> None:
    machines = [f"pc{number}" for number in range(count)]
    async with MemorySwarm(path, TRUSTED) as swarm:
        swarm.found(TRUSTED)
        secret = await invite(swarm, seats)
        await asyncio.sleep(1)
        early = await rush(swarm, secret, machines, seed)
        assert len(early) <= seats, "more machines than seats"
        seated = {each for each in machines if await claim(swarm, secret, each) == "SEATED"}
        assert len(seated) == seats
        assert early <= seated
        for node in swarm.nodes.values():
            node.seats.table.check()

        banned, other, *_ = sorted(seated)
        async with missed_by(swarm, "a"):
            await ban(swarm, keypair_of(banned).peer_id)
        assert {await claim(swarm, secret, banned, at) for at in TRUSTED} == {"BANNED"}
        assert {await claim(swarm, secret, "its new key", at) for at in TRUSTED} == {"FULL"}
        async with missed_by(swarm, "b"):
            await revoke(swarm)
        assert {await claim(swarm, secret, other, at) for at in TRUSTED} == {"REVOKED"}


@pytest.mark.parametrize("seed", first(range(6)))
async def test_exactly_the_seats_are_filled(tmp_path: Path, seed: int, scale: Scale) -> None:
    count, seats = (80, 60) if scale.as_written else (9, 4)
    await run(tmp_path, seed, count, seats)


async def test_mutant_without_a_majority(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(seats_shell, "is_majority", lambda nodes, of: True)
    with pytest.raises(AssertionError, match="more machines than seats"):
        await run(tmp_path, 0)
