"""R45, for any two commands: nothing is lost or leaked by a second thought.

A community has a trained network, its export, and data with a secret: in two formats, and as an
earlier turn. A seed draws two commands, and how they meet: at once; with the program or the trusted
node killed at one of their calls; or with a backup restored between them. They are repeated, the
nodes restart, and the backup is restored. The short form has a seed for each way; as written, 60.
"""

from __future__ import annotations

import asyncio
import random
import shutil
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from unittest import mock

import pytest
from charter_club import User
from data_contributions import Members, community, disks_with_secret, example, follow_withdrawals
from job_swarm import BATCH, data
from memory_swarm import NOTICE_S
from memory_wire import PendingCall
from safetensors.numpy import load_file
from scale import SCALE
from small_network import SMALL

from p2pnet.errors import P2PNetError, UsageError
from p2pnet.storage import community_withdrawals
from p2pnet.storage.dataset_service import UPKEEP_S
from p2pnet.storage.withdrawal_sender import RESEND_EVERY_S

pytestmark = [pytest.mark.runs_on("virtual asyncio"), pytest.mark.more]

WAYS = "at once", "program killed", "node killed", "backup between"
COMMANDS = "withdraw_secret", "withdraw_first", "withdraw_last", "train", "revert", "export"
SEEDS = range(60 if SCALE.as_written else len(WAYS))
SETTLED_S = 2 * max(UPKEEP_S, RESEND_EVERY_S)
CALLS_MAX = 12  # before a kill
Command = Callable[[], Awaitable[None]]


class Story:
    """Ann governs, and the node a is the only trusted one. Eve has contributed the data."""

    def __init__(self, club: Members, path: Path) -> None:
        self.club, self.swarm, self.path = club, club.swarm, path
        self.questions = set("abscd")  # that no command has withdrawn
        self.has_trained = False

    async def begin(self) -> None:
        club, turns = self.club, ["s", "in hospital", "e", "yes"]
        chat = [
            {"role": ("user", "assistant")[at % 2], "content": it} for at, it in enumerate(turns)
        ]
        faq = [example(each, "in hospital" if each == "s" else "yes") for each in "abscd"]
        others = [
            {"question": "s", "answer": "in hospital"},
            {"messages": chat},
            example("f", "no"),
        ]
        for name, records in (("faq", faq), ("others", others)):
            stored = await club.eve.register_data(name, records)
            await club.propose(add_data=stored["dataset_id"])
        network = await club.ann.submit(SMALL)
        await network.train(data(), batch_size=BATCH)
        self.good_step = (await network.status()).committed_step
        self.good_digest = (await network.export(self.path / "old.safetensors")).model_digest
        self.exported = (self.path / "old.safetensors").read_bytes()
        shutil.copytree(self.swarm.directory / "a", self.path / "backup")

    # The commands

    async def _questions_in_faq(self) -> tuple[str, list[str]]:
        found = [row for row in await self.club.ann.datasets() if row["name"] == "faq"]
        assert found, "examples are lost"
        shown = (await self.club.ann.read_data(name := found[0]["dataset_id"]))["shown"]
        return name, [each["fields"][0]["text"] for each in shown]

    async def _withdraw(self, user: User, question: str) -> None:
        name, questions = await self._questions_in_faq()
        if question in questions:
            author = self.club.eve.owner().peer_id
            await user.withdraw_data(name, examples=[questions.index(question)], author=author)
        self.questions.discard(question)

    async def withdraw_secret(self) -> None:
        await self._withdraw(self.club.eve, "s")

    async def withdraw_first(self) -> None:
        await self._withdraw(self.club.ann, "a")

    async def withdraw_last(self) -> None:
        await self._withdraw(self.club.eve, "d")

    async def train(self) -> None:
        """On wrong labels. Once it has finished, the same command would be a further run."""
        if not self.has_trained:
            (x, y), network = data(), await self.club.ann.network("small")
            await network.train((x, (y + 1) % 3), epochs=2, batch_size=BATCH, resume=True)
            self.has_trained = True

    async def revert(self) -> None:
        network = await self.club.ann.network("small")
        if (await network.status()).committed_step > self.good_step:
            await network.revert(self.good_step)

    async def export(self) -> None:
        network = await self.club.ann.network("small")
        for name in ("old", "new"):
            with suppress(UsageError):  # it exists
                await network.export(self.path / f"{name}.safetensors")

    # What happens to them

    async def interrupted(self, command: Command, calls: int, *, kills_node: bool) -> None:
        """Kills the command's program, or the trusted node, at one of the users' calls."""
        task, node = asyncio.ensure_future(command()), self.swarm["a"]

        def count(call: PendingCall) -> None:
            nonlocal calls
            calls -= call.source not in self.swarm.nodes
            if calls == 0 and not node.dead:
                if kills_node:
                    self.swarm.kill(node.peer_id)
                task.cancel()

        with (
            mock.patch.object(self.swarm, "before", [count]),
            mock.patch.object(self.swarm, "after", [count]),
        ):
            await asyncio.wait([task])
        with suppress(asyncio.CancelledError, P2PNetError):
            task.result()
        if node.dead:
            await self.restart()

    async def restart(self, *, from_backup: bool = False) -> None:
        node = self.swarm["a"]
        if not node.dead:
            self.swarm.kill(node.peer_id)
        await asyncio.sleep(NOTICE_S)
        if from_backup:
            shutil.rmtree(self.swarm.directory / "a")
            shutil.copytree(self.path / "backup", self.swarm.directory / "a")
            self.has_trained = False
        self.swarm.restart(node.peer_id)
        self.swarm["a"].loop.enter(self.swarm._feed, self.swarm["a"])
        await asyncio.sleep(NOTICE_S)

    async def check(self) -> None:
        await asyncio.sleep(SETTLED_S)
        _, questions = await self._questions_in_faq()
        assert set(questions) >= self.questions, "examples are lost"
        assert set(questions) <= self.questions, "a withdrawn example is back"
        assert len(await self.club.ann.training_mix()) == 2, "examples are lost"
        assert ("s" in self.questions) == bool(disks_with_secret(self.swarm.directory))
        assert (self.path / "old.safetensors").read_bytes() == self.exported, "a file is lost"
        assert all(load_file(each) for each in self.path.glob("*.safetensors"))
        network = await self.club.ann.network("small")
        assert self.good_step in [row["step"] for row in await network.commits()]


async def run_story(path: Path, way: str, names: list[str], rng: random.Random) -> None:
    async with community(path / "nodes") as club:
        story = Story(club, path)
        await story.begin()
        first, second = commands = [getattr(story, name) for name in names]
        if way == "at once":
            for result in await asyncio.gather(first(), second(), return_exceptions=True):
                assert result is None or isinstance(result, P2PNetError), result
        elif way == "backup between":
            await first()
            await story.restart(from_backup=True)
            await second()
        else:
            for command in commands:
                calls = rng.randint(1, CALLS_MAX * 2)
                await story.interrupted(command, calls, kills_node=way == "node killed")
        for user in (club.eve, club.ann):
            await follow_withdrawals(club.swarm["b"], user)
        await asyncio.sleep(SETTLED_S)
        for command in commands:
            await command()
        await story.restart()
        await story.check()
        await story.revert()
        assert await (await club.ann.network("small")).digest() == story.good_digest
        await story.restart(from_backup=True)
        await story.check()


@pytest.mark.parametrize("seed", SEEDS)
async def test_r45_two_commands(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    await run_story(tmp_path, WAYS[seed % len(WAYS)], rng.sample(COMMANDS, 2), rng)


async def test_mutant_that_keeps_no_numbers_of_withdrawn_examples(tmp_path: Path) -> None:
    with (
        mock.patch.object(community_withdrawals, "NUMBERED_EXAMPLES_MAX", 0),
        pytest.raises(AssertionError, match="examples are lost"),
    ):
        await run_story(tmp_path, "backup between", list(COMMANDS[:2]), random.Random(0))
