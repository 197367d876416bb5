"""One contract for a network's log on every backend: peers, a directory and S3."""

from __future__ import annotations

import asyncio
import os
import random
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager
from pathlib import Path
from unittest import mock

import log_helpers as given
import pytest
from memory_wire import keypair_of
from replica_swarm import ReplicaSwarm
from s3_server import S3Server, serving
from scale import SCALE

from p2pnet.base.keys import KeyPair
from p2pnet.errors import ForgedError, LocalError, P2PNetError, RemoteError, UnreachableError
from p2pnet.log.cache import open_log
from p2pnet.log.entries import parse_entry
from p2pnet.log.history import History
from p2pnet.log.network_log import Log
from p2pnet.log.new_entries import (
    new_cancellation,
    new_checkpoint,
    new_closing,
    new_commit,
    new_verdict,
)
from p2pnet.v1 import common_pb2, log_pb2

pytestmark = pytest.mark.runs_on("virtual asyncio")

A, B, C = (keypair_of(name) for name in "abc")
BUCKET = "p2pnet-logs"


class Backend(ABC):
    """A log backend with fault injection. Nodes "a" to "e" can reach it."""

    manifest: common_pb2.Signed
    swarm: ReplicaSwarm

    @property
    def network(self) -> str:
        return given.network_of(self.manifest)

    def log(self, name: str) -> Log:
        """Opens the log on a node that has not read it yet."""
        return open_log(self.swarm[name], self.network, self.manifest)

    @contextmanager
    @abstractmethod
    def answers_lost(self) -> Iterator[None]:
        """Makes writes succeed, but drops their replies."""

    @abstractmethod
    def damage(self, slot: int, how: str) -> None:
        """Corrupts a stored entry ("truncated", "flipped"), or deletes it ("missing")."""


class OnPeers(Backend):
    def __init__(self, swarm: ReplicaSwarm, path: Path) -> None:
        self.swarm = swarm
        self.manifest = given.manifest(anybody=True, log_replicas=swarm.ids("abc"))

    @contextmanager
    def answers_lost(self) -> Iterator[None]:
        undo = self.swarm.lose("LogReplica/Accept")
        yield
        undo()

    def damage(self, slot: int, how: str) -> None:
        for name in "abc":  # on every replica, or the others would supply it
            spoil(self.swarm.directory / name / "keeper" / self.network / str(slot), how)


class InDirectory(Backend):
    def __init__(self, swarm: ReplicaSwarm, path: Path) -> None:
        self.swarm, self._path = swarm, path
        self.manifest = given.manifest(anybody=True, url=f"file://{path}/shared")

    @contextmanager
    def answers_lost(self) -> Iterator[None]:
        def lost(*args: object) -> None:
            raise OSError(5, "Input/output error")

        with mock.patch("p2pnet.platforms.files.sync_folder", lost):
            yield

    def damage(self, slot: int, how: str) -> None:
        spoil(self._path / "shared/log" / self.network / f"{slot:08d}.entry", how)


class OnS3(Backend):
    def __init__(self, swarm: ReplicaSwarm, s3: S3Server) -> None:
        self.swarm, self._s3 = swarm, s3
        self.manifest = given.manifest(anybody=True, url=f"s3://{BUCKET}/{s3.url[-5:]}")

    @contextmanager
    def answers_lost(self) -> Iterator[None]:
        self._s3.fault = lambda method, key: "lost" if method == "PUT" else ""
        yield
        self._s3.fault = lambda method, key: ""

    def damage(self, slot: int, how: str) -> None:
        key = f"{self._s3.url[-5:]}/log/{self.network}/{slot:08d}.entry"
        data = spoiled(self._s3.objects.pop(key), how)
        if data is not None:
            self._s3.objects[key] = data


def spoiled(data: bytes, how: str) -> bytes | None:
    if how == "missing":
        return None
    return data[:-20] if how == "truncated" else data[:60] + bytes([data[60] ^ 1]) + data[61:]


def spoil(path: Path, how: str) -> None:
    data = spoiled(path.read_bytes(), how)
    path.unlink()
    if data is not None:
        path.write_bytes(data)


Scene = Callable[[], AbstractAsyncContextManager[Backend]]


@pytest.fixture(params=["peers", "directory", "s3"])
def on(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Scene]:
    """Opens one of the backends."""
    monkeypatch.setattr(os, "fsync", lambda descriptor: None)
    with serving(monkeypatch, BUCKET) as s3:

        @asynccontextmanager
        async def scene() -> AsyncIterator[Backend]:
            async with ReplicaSwarm(tmp_path / "nodes", "abcde") as swarm:
                place: Backend
                if request.param == "peers":
                    place = OnPeers(swarm, tmp_path)
                elif request.param == "directory":
                    place = InDirectory(swarm, tmp_path)
                else:
                    place = OnS3(swarm, s3)
                yield place
                await asyncio.sleep(10)  # lets messages in flight arrive

        yield scene


ON_PEERS = pytest.mark.parametrize("on", ["peers"], indirect=True)
IN_A_STORE = pytest.mark.parametrize("on", ["directory", "s3"], indirect=True)


class Writer:
    """A node that reads the log and appends to it."""

    def __init__(self, place: Backend, name: str) -> None:
        self.key: KeyPair = keypair_of(name)
        self.log = place.log(name)
        self.history = History(place.network)
        self._manifest = place.manifest

    async def catch_up(self) -> None:
        self.history.extend(await self.log.read(self.history.next_slot))

    async def claim(self, **more: object) -> bool:
        """Appends a claim; returns whether ours won the slot."""
        return await self.append(given.claim(self.history, self.key, self._manifest, **more))

    async def commit(self, step: int, text: str = "", **more: object) -> bool:
        states = given.states(text or str(step))
        return await self.append(new_commit(self.history, self.key, step, states, **more))

    async def forget(self) -> None:
        entry = new_checkpoint(self.history, self.key, now_ms=0)
        assert entry is not None
        assert await self.append(entry)

    async def append(self, entry: common_pb2.Signed) -> bool:
        winner = await self.log.append(self.history, entry)
        assert self.history.add(winner) == ""
        return winner == entry


def steps_of(history: History) -> list[int]:
    entries = [parse_entry(signed) for signed in history.entries]
    return [entry.commit.step for entry in entries if entry.HasField("commit")]


@pytest.mark.more
async def test_checkpoint_over_two_mib_is_written_and_read(on: Scene) -> None:
    async with on() as place:
        a = Writer(place, "a")
        assert await a.claim()
        evidence = common_pb2.Signed(payload=bytes(3 << 20))
        verdict = log_pb2.Verdict(host=B.peer_id, reports=[evidence])
        assert await a.append(new_verdict(a.history, A, verdict))
        await a.forget()
        assert await a.commit(20)
        b = Writer(place, "b")
        await b.catch_up()
        assert (b.history.entries, b.history.verdicts) == (a.history.entries, (verdict,))


async def test_appended_entries_are_read_back_in_order(on: Scene) -> None:
    async with on() as place:
        a = Writer(place, "a")
        assert await a.log.read() == []
        assert await a.claim(reason="submitted")
        for step in (20, 40, 60):
            assert await a.commit(step)
        for name in "ab":  # the writer, and a fresh reader
            log = place.log(name)
            assert await log.read() == a.history.entries
            assert await log.read(3) == a.history.entries[2:]
            assert await log.read(5) == []
        assert await a.log.read(4) == a.history.entries[3:]


async def test_one_of_many_first_claims_wins_and_all_writers_learn_which(on: Scene) -> None:
    async with on() as place:
        writers = [Writer(place, name) for name in "abcde"]
        won = await asyncio.gather(*(writer.claim() for writer in writers))
        assert sorted(won) == [False] * 4 + [True]
        for writer in writers:
            assert writer.history.entries == writers[0].history.entries
            assert writer.history.orchestrator == writers[won.index(True)].key.peer_id
        assert await place.log("e").read() == writers[0].history.entries


@pytest.mark.parametrize("seed", range(4 if SCALE.as_written else 2))
async def test_racing_writers_agree_on_every_slot(on: Scene, seed: int) -> None:
    async with on() as place:
        rng = random.Random(seed)
        decided: dict[int, dict[bytes, None]] = {}

        async def write(name: str) -> int:
            writer, won = Writer(place, name), 0
            for _ in range(6):
                await asyncio.sleep(rng.random() * 0.02)
                await writer.catch_up()
                mine = writer.history.orchestrator == writer.key.peer_id
                committed = writer.history.commit
                step = 1 + (committed.step if committed else 0)
                try:
                    if mine and rng.random() < 0.7:
                        won += await writer.commit(step, name)
                    else:
                        won += await writer.claim()
                except UnreachableError:
                    await writer.catch_up()  # the duelling proposers ran out of rounds
            for slot, entry in enumerate(writer.history.entries, start=1):
                decided.setdefault(slot, {})[entry.payload] = None
            return won

        won = await asyncio.gather(*(write(name) for name in "abc"))
        assert all(len(payloads) == 1 for payloads in decided.values())
        reader = Writer(place, "d")
        await reader.catch_up()
        assert [e.payload for e in reader.history.entries] == [
            next(iter(decided[slot])) for slot in sorted(decided)
        ]
        assert sum(won) <= len(reader.history.entries)
        assert len(reader.history.entries) >= 6


async def test_append_is_idempotent(on: Scene) -> None:
    async with on() as place:
        a = Writer(place, "a")
        before = History(place.network)
        await a.claim()
        again = Writer(place, "a")
        for log in (a.log, again.log):
            assert await log.append(before, a.history.entries[0]) == a.history.entries[0]
        assert await again.log.read() == a.history.entries


async def test_entry_may_be_decided_although_its_reply_was_lost(on: Scene) -> None:
    async with on() as place:
        a = Writer(place, "a")
        await a.claim()
        given_up = new_commit(a.history, a.key, 20, given.states("given up"))
        with place.answers_lost(), pytest.raises(UnreachableError):
            await a.log.append(a.history, given_up)
        await asyncio.sleep(5)
        # The next writer finds it, and cannot replace it.
        b = Writer(place, "b")
        b.history.extend(a.history.entries)
        assert not await b.claim()
        assert b.history.entries[1] == given_up
        assert await b.claim()
        assert not await a.commit(20, "instead")
        assert a.history.entries == b.history.entries[:2]
        assert await place.log("c").read() == b.history.entries


async def test_writer_crash_during_an_append_leaves_the_log_consistent(on: Scene) -> None:
    async with on() as place:
        a, b = Writer(place, "a"), Writer(place, "b")
        await a.claim()
        for wait_s in (0.0, 0.0015, 0.0025, 0.0035, 0.0045, 0.006):
            dying = asyncio.ensure_future(a.commit(a.history.next_slot * 10, f"{wait_s}"))
            await asyncio.sleep(wait_s)
            dying.cancel()
            await asyncio.gather(dying, return_exceptions=True)
            await a.log.close()
            await asyncio.sleep(1)
            await b.catch_up()
            while not await b.claim():
                pass
            a = Writer(place, "a")
            await a.catch_up()
            assert a.history.entries == b.history.entries
            while not await a.claim():
                pass
        await b.catch_up()
        assert steps_of(b.history) == sorted(set(steps_of(b.history)))


@pytest.mark.more
async def test_reader_of_a_compacted_log_reaches_the_same_state(on: Scene) -> None:
    async with on() as place:
        a, slow = Writer(place, "a"), Writer(place, "b")
        await a.claim()
        await slow.catch_up()
        for step in range(1, 31):
            if step == 5:
                asleep = Writer(place, "c")
                await asleep.catch_up()
            if step % 10 == 0:
                await a.forget()
            assert await a.commit(step)
        assert (a.history.next_slot, len(a.history.entries)) == (35, 2)
        assert await place.log("d").read() == await a.log.read()
        late = Writer(place, "d")
        for reader in (slow, asleep, late):
            await reader.catch_up()
            assert reader.history.commit == a.history.commit
            assert reader.history.next_slot == 35
        assert late.history.genesis == a.history.genesis
        assert await late.claim()
        assert not await a.commit(31)
        await a.catch_up()
        assert a.history.orchestrator == late.key.peer_id


async def test_stale_writer_cannot_write_into_compacted_slots(on: Scene) -> None:
    async with on() as place:
        a, b = Writer(place, "a"), Writer(place, "b")
        await a.claim()
        await a.commit(1)
        await b.catch_up()
        for step in range(2, 12):
            if step % 4 == 0:
                await a.forget()
            await a.commit(step)
        late = given.claim(b.history, b.key, place.manifest)
        try:
            winner = await b.log.append(b.history, late)
        except UnreachableError:
            await b.catch_up()
        else:
            b.history.add(winner)
        assert b.history.orchestrator == a.key.peer_id
        assert b.history.next_slot >= 11
        await b.catch_up()
        assert b.history.entries == a.history.entries
        assert await b.claim()


async def test_a_gap_is_refused(on: Scene) -> None:
    async with on() as place:
        a = Writer(place, "a")
        ahead = given.claimed(A, place.manifest, commits=1)
        entry = new_commit(ahead, A, 40, given.states())
        with pytest.raises(P2PNetError, match=r"empty|cannot be read|is not decided"):
            await a.log.append(ahead, entry)
        assert await a.log.read() == []


async def test_invalid_entry_is_not_proposed(on: Scene) -> None:
    async with on() as place:
        a, b = Writer(place, "a"), Writer(place, "b")
        await a.claim()
        await b.catch_up()
        with pytest.raises(ForgedError, match="holds the claim"):
            await b.commit(20)
        with pytest.raises(ForgedError, match="only a network's first"):
            await b.claim(genesis=given.GENESIS)
        assert await b.log.read() == a.history.entries


async def test_old_orchestrator_learns_of_the_newer_claim(on: Scene) -> None:
    async with on() as place:
        a, b = Writer(place, "a"), Writer(place, "b")
        await a.claim()
        await b.catch_up()
        await b.claim()
        assert not await a.commit(20)  # it finds the claim in that slot
        assert (a.history.term, a.history.orchestrator) == (2, B.peer_id)
        with pytest.raises(ForgedError, match="holds the claim"):
            await a.commit(20)
        assert await b.commit(20)
        assert steps_of(b.history) == [20]


async def test_confirm_succeeds_only_for_the_decided_entry(on: Scene) -> None:
    async with on() as place:
        a, b = Writer(place, "a"), Writer(place, "b")
        await a.claim()
        fake = given.claim(a.history, B, place.manifest, reason="fake")
        history = await b.log.confirm(a.history.entries[0])
        assert history.placement == {"fc1": A.peer_id}
        with pytest.raises(UnreachableError, match="not decided"):
            await b.log.confirm(fake)
        await a.commit(20)
        with pytest.raises(ForgedError, match="another entry"):
            await b.log.confirm(fake)
        assert (await b.log.confirm(a.history.entries[1])).commit is not None


@pytest.mark.parametrize("how", ["truncated", "flipped", "missing"])
async def test_damage_is_reported(on: Scene, how: str) -> None:
    async with on() as place:
        a = Writer(place, "a")
        await a.claim()
        for step in (20, 40):
            await a.commit(step)
        await asyncio.sleep(1)
        place.damage(2, how)
        # a replica checks its files at startup, and then refuses to serve
        if isinstance(place, OnPeers):
            with pytest.raises(LocalError, match="damaged"):
                place.swarm["a"].machine.restart()
        else:
            with pytest.raises(UnreachableError, match="the log is damaged"):
                await place.log("b").read()


async def test_nothing_is_appended_after_closing(on: Scene) -> None:
    async with on() as place:
        a, b = Writer(place, "a"), Writer(place, "b")
        await a.claim()
        await b.catch_up()
        word = new_cancellation(given.OWNER, place.network, "it is trained", 5)
        assert await b.append(new_closing(b.history, b.key, word))
        assert not await a.commit(20)
        assert a.history.closing is not None
        for writer in (a, b):
            with pytest.raises(ForgedError, match="has closed it"):
                await writer.claim()
        fresh = Writer(place, "c")
        await fresh.catch_up()
        assert fresh.history.closing == a.history.closing


@IN_A_STORE
async def test_store_accepts_one_of_many_concurrent_claims(on: Scene) -> None:
    """Uses real threads, to run concurrently like processes that share a store."""

    async with on() as place:
        log = place.log("a")
        store = log._store  # type: ignore[attr-defined]
        empty = History(place.network)
        claims = [given.claim(empty, given.key(n), place.manifest) for n in range(1, 13)]
        with ThreadPoolExecutor(6) as pool:
            winners = list(pool.map(lambda claim: store.append(claim, 1), claims))
        assert winners.count(winners[0]) == 12
        assert winners[0] in claims
        assert await log.read() == [winners[0]]


@ON_PEERS
async def test_replicas_are_replaced_one_by_one_through_the_log(on: Scene) -> None:
    async with on() as place:
        swarm, a = place.swarm, Writer(place, "a")
        await a.claim()
        for step, log_replicas in ((20, "abd"), (40, "ade"), (60, "ade")):
            assert await a.commit(step, log_replicas=swarm.ids(log_replicas))
            await asyncio.sleep(1)
            for gone in "bc":
                if gone not in log_replicas:
                    swarm[gone].machine.kill()
        # One original replica is left; a new reader with a hint at newer ones reads everything.
        log = open_log(swarm["e"], place.network, place.manifest, log_replicas=swarm.ids("de"))
        assert await log.read() == a.history.entries
        for back in "bc":  # with their old state
            swarm[back].machine.restart()
        b = Writer(place, "b")
        await b.catch_up()
        assert b.history.entries == a.history.entries
        assert await b.claim()


@ON_PEERS
async def test_minority_of_replicas_can_neither_hide_the_log_nor_form_a_quorum(on: Scene) -> None:
    async with on() as place:
        swarm, a = place.swarm, Writer(place, "a")
        await a.claim()
        await a.commit(20)
        await asyncio.sleep(1)
        spoken = Writer(place, "b")
        await spoken.catch_up()
        await spoken.claim()
        await asyncio.sleep(1)
        assert [len(await place.log(name).read()) for name in "abcde"] == [3] * 5
        swarm["a"].machine.kill()
        assert len(await place.log("d").read()) == 3
        swarm["b"].machine.kill()
        with pytest.raises(UnreachableError, match="1 of 3 replicas answer, and it takes 2"):
            await place.log("d").read()
        with pytest.raises((UnreachableError, RemoteError)):
            await spoken.commit(40)


async def test_unusable_store_is_reported_in_one_sentence(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with ReplicaSwarm(tmp_path / "nodes", "a") as swarm:
        (tmp_path / "file").write_text("in the way")
        unusable = given.manifest(anybody=True, url=f"file://{tmp_path}/file")
        log = open_log(swarm["a"], given.network_of(unusable), unusable)
        with pytest.raises(UnreachableError, match="cannot read the log at"):
            await log.read()
        neither = given.manifest(anybody=True, url="")
        with pytest.raises(RemoteError, match="neither replicas nor a store"):
            open_log(swarm["a"], given.network_of(neither), neither)
