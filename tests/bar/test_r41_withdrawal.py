"""R41: what an author takes back is gone, as text, as tokens and as weights.

A seed draws authors, excerpts, releases that build on each other, a rollback, queued jobs, and who
withdraws what while which nodes are off. The text is also in another format and as an earlier turn,
the request is sent twice at once, and a lone trusted node loses it. A release, a handover and
restarts follow. The short form has up to two releases before the withdrawal and two seeds in CI; as
written, up to five and 40.
`tests/cluster/releases/test_r41_real_nodes.py` has the story on three real nodes.
"""

from __future__ import annotations

import asyncio
import random
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from charter_club import User
from community_club import Club
from data_contributions import contribute, example
from job_swarm import FedSwarm, ended
from memory_swarm import NOTICE_S, Node
from scale import SCALE
from scripted_model import published
from withdrawn_traces import stored_states, traces_of

from p2pnet.client import datasets
from p2pnet.community.migration import migration
from p2pnet.errors import P2PNetError, UsageError
from p2pnet.log import provenance
from p2pnet.records.member_keys import fingerprint
from p2pnet.storage import withdrawal_sender
from p2pnet.storage.own_withdrawals import OwnWithdrawals
from p2pnet.storage.referenced_states import needed_states
from p2pnet.storage.volunteer_cache import EVICT_EVERY_S, VolunteerCache
from p2pnet.storage.withdrawal_sender import WithdrawalSender

pytestmark = [pytest.mark.runs_on("virtual asyncio", limit_s=36000), pytest.mark.more]

SECRET = "QuinceXylophone"
NOTE = "a note of the author"
HEIR, VOLUNTEERS = "n", "xy"
CLEANUP_S = 2 * EVICT_EVERY_S + 10
SEEDS = range(40 if SCALE.as_written else 8)
JOB = {"adapter": "r=2,lr=0.01", "epochs": 1, "rehearsal": 0, "detach": True}


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("models") / "tiny"
    published(path, layers=1)
    return path


class Story(Club):
    """Keeps its own account of what has learned the secret.

    Attributes:
        learned: the names of the networks that have, whether or not they still exist.
        states: the digests of their states, but for those that other networks have too.
        kept: the replies that are in the mix, and must stay there.
    """

    def __init__(self, swarm: FedSwarm, rng: random.Random) -> None:
        self.rng, self.trusted = rng, rng.choice(["a", "abc"])
        for name in self.trusted + HEIR + VOLUNTEERS:
            node = swarm.add(name)
            node.machine.on_boot.append(partial(self._booted, node))
        super().__init__(swarm, self.trusted)
        self.governor, self.author = self.founder, self.user("user of x")
        for node in swarm.nodes.values():
            self._booted(node)
        self.learned: set[str] = set()
        self.states: set[str] = set()
        self.innocent_states: set[str] = set()
        self.kept: set[str] = set()
        self.is_secret_in_mix = False
        self.weeks = 0

    def _booted(self, node: Node) -> None:
        """Starts what a real node's roles start, and a simulated node leaves out."""

        def start() -> None:
            self.swarm._feed(node)
            node.host.start()
            node.blobs.reclaimer.start()
            VolunteerCache(node, node.blobs, node.datasets.held).start()
            for user in {"x": [self.author], "a": [self.founder]}.get(node.name, ()):
                WithdrawalSender(node, OwnWithdrawals(user.data_dir)).start()

        node.loop.enter(start)

    def user(self, name: str) -> User:
        return User(self.swarm, name, self.founder.session.lists)

    def names(self, *, online: bool) -> str:
        return "".join(node.name for node in self.swarm.nodes.values() if node.dead != online)

    async def switch_off(self, names: str) -> None:
        for peer_id in self.ids(names):
            self.swarm.kill(peer_id)
        await asyncio.sleep(10 * NOTICE_S)

    async def switch_on(self, names: str) -> None:
        for peer_id in self.ids(names):
            self.swarm.restart(peer_id)
        await asyncio.sleep(CLEANUP_S)

    async def decide(self, **changes: Any) -> dict[str, Any]:
        await asyncio.sleep(1)  # a proposal's version is its time
        return await self.governor.propose(**changes)

    async def note(self, name: str, *, has_learned: bool) -> None:
        """Records a network's states."""
        log = await self.swarm.log_of((await self.governor.network(name)).info.network_id)
        trained = [
            step for step in needed_states(log) if step or log.parsed_manifest.HasField("pin")
        ]
        refs = (ref for step in trained for ref in needed_states(log)[step].values())
        digests = {ref.digest.hex() for ref in refs}
        if has_learned:
            self.learned.add(name)
            self.states |= digests
        else:
            self.innocent_states |= digests | {ref.digest.hex() for ref in log.states.values()}
        self.states -= self.innocent_states

    # The story

    async def accept(self, author: User, *replies: str) -> str:
        """The author contributes, and the governor may leave out one more example."""
        examples = [example(f"What is {reply[::-1]}?", reply) for reply in (*replies, "left out")]
        if self.rng.random() < 0.5:
            dataset_id = await contribute(author, *examples[:-1])
            await self.decide(add_data=dataset_id)
        else:
            dataset_id = await contribute(author, *examples)
            await self.decide(add_data=f"{dataset_id}#without={len(replies)}")
        self.kept |= {*replies} - {SECRET}
        self.is_secret_in_mix |= SECRET in replies
        return dataset_id

    async def accept_notes(self) -> None:
        """The author's file has the secret example in another format, and as an earlier turn."""
        texts = f"What is {SECRET[::-1]}?", SECRET, "Sure?", "Yes"
        roles = zip(("user", "assistant") * 2, texts, strict=True)
        rows = [
            {"question": texts[0], "answer": SECRET},
            {"messages": [{"role": role, "content": text} for role, text in roles]},
            {"question": "What else?", "answer": NOTE},
        ]
        await self.decide(add_data=(await self.author.register_data("notes", rows))["dataset_id"])
        self.kept.add(NOTE)

    async def begin_job(self, start: str, **options: Any) -> Any:
        base = await self.governor.network(start)
        return await base.fine_tune(**JOB | options)

    async def release(self, start: str, **options: Any) -> str:
        """Trains on the mix, and releases the result."""
        self.weeks += 1
        tuned = await self.begin_job(start, seed=self.weeks, **options)
        assert (await asyncio.wait_for(ended(tuned), 600))["state"] == "done"
        await self.decide(release="latest", of=tuned, compare=False)
        for name in (tuned.name, self.swarm.community.release.name):
            await self.note(name, has_learned=self.is_secret_in_mix)
        return str(tuned.name)

    async def before_withdrawal(self, model: Path) -> str:
        """Returns the id of the contribution with the secret."""
        rng = self.rng
        await self.governor.import_model(model, name="lm")
        await self.note("lm", has_learned=False)
        for number in range(rng.randint(1, 3)):
            await self.accept(self.user(f"author {number}"), f"reply number {number}")
        weeks = rng.randint(1, 5 if SCALE.as_written else 2)
        contributed_in = rng.randrange(weeks)
        for week in range(weeks):
            if week == contributed_in:
                dataset_id = await self.accept(self.author, "the author's other reply", SECRET)
                await self.accept_notes()
            # The first adapter has the default name, which the job after the withdrawal would get.
            name = f"week{week}" if week else ""
            await self.release(rng.choice(["lm", "club"]) if week else "lm", name=name)
        if weeks > 1 and rng.random() < 0.5:
            await self.decide(release=f"v{rng.randint(1, weeks - 1)}", compare=False)
        return dataset_id

    async def withdraw(self, dataset_id: str) -> None:
        """The command names exactly the weights that have learned the secret."""
        jobs = []
        if self.rng.random() < 0.5:
            jobs.append(await self.begin_job("lm", name="running", epochs=10_000))
            jobs.append(await self.begin_job("lm", name="queued", after="running"))
        if (how := self.rng.choice(["example", "all", "governor"])) == "example":
            request = partial(self.author.withdraw_data, dataset_id, examples=[1])
        else:
            self.kept -= {"the author's other reply", NOTE}
            request = self.author.withdraw_data
            if how == "governor":
                request = partial(self.governor.withdraw_data, author=self.author.owner().peer_id)
        told = max(await asyncio.gather(request(), request()), key=lambda row: len(row["datasets"]))
        self.is_secret_in_mix = False
        releases = {f"club@v{row['number']}": row["name"] for row in await self.bob.releases()}
        named = {*told["networks"], *(releases[title] for title in told["releases"])}
        assert named - {"running"} == self.learned, "other weights are named"
        is_current = self.swarm.community.release.name in self.learned
        assert bool(told["current_release"]) == is_current
        for job in jobs:
            assert (await asyncio.wait_for(ended(job), 600))["state"] != "done"
            if (await job.status()).committed_step:
                await self.note(job.name, has_learned=True)

    async def lose_withdrawals(self) -> None:
        """The only trusted node restarts without its table, and the author's node is online."""
        await self.switch_off("a")
        (self.swarm["a"].directory / "dataset_statuses").unlink()
        await self.switch_on(self.names(online=False))
        rows = await self.governor.prune(withdrawn=True, dry_run=True)
        assert {row["name"] for row in rows} == self.learned, "the withdrawal is forgotten"

    async def check_unusable(self) -> None:
        """Weights that have learned the secret are not released again."""
        for row in await self.governor.releases():
            if row["name"] in self.learned and not row["current"]:
                for changes in (
                    {"release": f"v{row['number']}"},
                    {"release": "latest", "of": row["network"]},
                ):
                    with pytest.raises(UsageError):
                        await self.decide(**changes, compare=False)

    async def prune(self) -> None:
        rows = await self.governor.prune(withdrawn=True)
        assert {row["name"] for row in rows if not row["stays"]} == self.learned, "weights remain"

    async def hand_over(self) -> None:
        """The heir's node replaces the trusted nodes, and perhaps its user the founder."""
        changes = {"add_trusted": self.ids(HEIR), "remove_trusted": self.ids(self.trusted)}
        confirmed = [fingerprint(peer_id) for peer_id in changes["add_trusted"]]
        if self.rng.random() < 0.5:
            await self.decide(**changes, fingerprints=confirmed)
        else:
            heir = self.user(f"user of {HEIR}")
            governors = {
                "add_governors": heir.owner().peer_id,
                "remove_governors": self.founder.owner().peer_id,
            }
            await self.decide(**changes, **governors, fingerprints=confirmed)
            self.governor = heir
            await heir.sign(fingerprints=confirmed)

    # What must hold

    async def readable_replies(self, user: User, names: list[str]) -> bytes:
        """The bytes of those of these datasets that a user can download."""
        found = b""
        for name in names:
            try:
                stored = await datasets.existing(user.session, name)
                found += bytes((await datasets.download(user.session, *stored)).x.tobytes())
            except P2PNetError:
                continue
        return found

    async def check_text_is_gone(self, dataset_id: str) -> None:
        for name in self.names(online=True):
            assert not traces_of(SECRET, self.swarm[name].directory), "a disk has the text"
        held, _ = await datasets.stored_datasets(self.governor.session)
        names = [dataset_id, *(name for name in held if held[name][0].about.HasField("records"))]
        for user in (self.governor, self.author, self.bob):
            assert SECRET.encode() not in await self.readable_replies(user, names)
        mix = [ref.removeprefix("mem://") for ref in await self.governor.training_mix()]
        trained = await self.readable_replies(self.governor, mix)
        assert not [reply for reply in self.kept if reply.encode() not in trained], "data is lost"

    async def check_weights_are_gone(self) -> None:
        for name in self.names(online=True):
            assert not stored_states(self.states, self.swarm[name].directory), "a disk has weights"
        assert self.learned.isdisjoint(row["name"] for row in await self.bob.networks())
        releases = await self.bob.releases()
        assert [row["pruned"] for row in releases] == [
            row["name"] in self.learned for row in releases
        ]
        kept = [row for row in releases if not row["pruned"]]
        for row in kept:
            await self.governor.verify_release(step=f"v{row['number']}")
        held, _ = await datasets.stored_datasets(self.governor.session)
        adapters = [dataset for dataset, _ in held.values() if dataset.about.is_adapter]
        assert len(adapters) == len({row["digest"] for row in kept})  # equal ones are shared


async def run_story(path: Path, model: Path, seed: int, *, prunes_first: bool) -> None:
    rng = random.Random(seed)
    async with FedSwarm(path, "") as swarm:
        story = Story(swarm, rng)
        dataset_id = await story.before_withdrawal(model)
        assert {*traces_of(SECRET, swarm["a"].directory).values()} == {"text", "tokens"}
        assert stored_states(story.states, swarm["a"].directory)

        sleepers = rng.choice(VOLUNTEERS) + story.trusted[2:]
        await story.switch_off(sleepers)
        await story.withdraw(dataset_id)
        await asyncio.sleep(CLEANUP_S)
        if story.trusted == "a":
            await story.lose_withdrawals()
        await story.check_text_is_gone(dataset_id)

        await story.release(rng.choice(["lm", "club"]))
        await story.check_unusable()
        for step in (story.prune, story.hand_over)[:: 1 if prunes_first else -1]:
            await step()
        await asyncio.sleep(CLEANUP_S)

        # The sleepers return when those that knew of the withdrawal have left.
        await story.switch_off(story.names(online=True))
        await story.switch_on(HEIR + VOLUNTEERS + story.trusted[2:])
        await story.governor.migrate()
        await asyncio.sleep(CLEANUP_S)
        await story.check_unusable()
        await story.check_text_is_gone(dataset_id)
        await story.check_weights_are_gone()


@pytest.mark.parametrize(
    "seed", [*SEEDS[:2], *(pytest.param(seed, marks=pytest.mark.release) for seed in SEEDS[2:])]
)
async def test_r41_withdrawal(tmp_path: Path, model: Path, seed: int) -> None:
    await run_story(tmp_path, model, seed, prunes_first=seed % 2 == 0)


async def test_mutant_that_forgets_provenance_in_a_handover(tmp_path: Path, model: Path) -> None:
    with (
        mock.patch.object(
            migration.succession, "provenance_of", return_value=provenance.Provenance()
        ),
        pytest.raises(AssertionError, match="weights remain"),
    ):
        await run_story(tmp_path, model, 1, prunes_first=False)


async def test_mutant_that_leaves_closed_logs_behind(tmp_path: Path, model: Path) -> None:
    with (
        mock.patch.object(migration, "copy_closed_logs", mock.AsyncMock(return_value=[])),
        pytest.raises(AssertionError, match="a disk has weights"),
    ):
        await run_story(tmp_path, model, 0, prunes_first=True)


async def test_mutant_that_does_not_send_a_withdrawal_again(tmp_path: Path, model: Path) -> None:
    with (
        mock.patch.object(withdrawal_sender, "resend_lost", mock.AsyncMock()),
        pytest.raises(AssertionError, match="the withdrawal is forgotten"),
    ):
        await run_story(tmp_path, model, 1, prunes_first=False)
