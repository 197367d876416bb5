"""What the user of a soak run does, again and again, through the Python client and the HTTP API."""

from __future__ import annotations

import asyncio
import itertools
import json
import random
import traceback
import urllib.request
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from http.client import HTTPException
from pathlib import Path

from digits import DIGITS

from p2pnet import AsyncClient, AsyncNetwork
from p2pnet.errors import NotFoundError, P2PNetError
from soak.nodes import Node, NodeError
from soak.recording import Recorder
from soak.schedule import USER

OPERATION_S = 300.0  # with all its retries; only reached if something is broken, even under load
RETRY_S = 3.0
POLL_S = 0.5
CHAT_S = 120.0
DATA = "numbers"
TRAINED = ("rounds", "job")
OPERATIONS = ("train_in_rounds", "run_job", "import_and_cancel", "chat")
_EXPECTED = (P2PNetError, OSError, HTTPException)  # while a node is down; a user tries again
_OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))

Operation = Callable[[], Awaitable[None]]


class Workload:
    """The operations. Each may be cancelled at any point, and is then simply started again."""

    def __init__(self, nodes: Sequence[Node], recorder: Recorder, model: Path, seed: int) -> None:
        self._nodes = nodes
        self._recorder = recorder
        self._model = model
        self._rng = random.Random(seed)
        self._numbers = itertools.count(1)
        self._imported: list[str] = []  # names that may still have to be cancelled
        self._answer = ""
        self._seen: dict[str, tuple[int, int]] = {}  # the last recorded term and step, by network

    async def prepare(self) -> None:
        """Creates what lasts for the whole run. Mortal nodes are the first orchestrators."""
        rounds = {"name": "rounds", "rounds": {"steps": 5}, "check": "auto"}
        shared = {**DIGITS, "access": {"train": "anyone"}}  # another node's user trains them
        async with self._client(-1) as client:
            await client.submit({**shared, "name": "job"}, hosts_min=3, exist_ok=True)
            await client.submit({**shared, **rounds}, exist_ok=True)
        async with self._client() as client:
            await client.register_data(DATA, "digits:train")
            await client.import_model(self._model, name="lm")

    async def run(self, period_s: float) -> None:
        """Repeats all operations concurrently, until it is cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._repeat(self.train_in_rounds, period_s))
            group.create_task(self._repeat(self.run_job, period_s))
            group.create_task(self._repeat(self.import_and_cancel, period_s))
            group.create_task(self._repeat(self.chat, period_s / 6))

    async def perform(self, operation: Operation) -> None:
        """Retries an operation until it succeeds or its time is up, and records the outcome."""
        name, began_s = operation.__name__, self._recorder.now_s
        errors: list[str] = []
        try:
            async with asyncio.timeout(OPERATION_S):
                while True:
                    try:
                        await operation()
                        break
                    except _EXPECTED as error:
                        errors.append(f"{type(error).__name__}: {error}")
                    await asyncio.sleep(RETRY_S)
        except TimeoutError:
            why = f"not done within {OPERATION_S:g} s; the last errors: {errors[-2:]}"
            self._recorder.note("failure", what=f"{name}: {why}")
        except NodeError as error:
            self._recorder.note("failure", what=f"{name}: {error}")
        except Exception:
            self._recorder.note("failure", what=f"{name}: {traceback.format_exc()}")
        else:
            took_s = round(self._recorder.now_s - began_s, 2)
            self._recorder.note("operation", name=name, took_s=took_s, retried=errors)

    async def train_in_rounds(self) -> None:
        """Trains for an epoch, as `p2pnet train` does."""
        async with self._client() as client:
            network = await client.network("rounds")
            await self._settle(network)
            await network.train(DATA, batch_size=96)
            await self._settle(network)

    async def run_job(self) -> None:
        """Runs a detached job of one epoch."""
        async with self._client() as client:
            network = await client.network("job")
            before = await self._settle(network)
            steps = await network.begin_job(DATA, seed=self._rng.randrange(1000))
            after = await self._settle(network)
            job = await network.job()
            if job is None or job["state"] != "done" or after != before + steps:
                raise NodeError(f"{steps} steps after step {before} ended at {after}: {job}")

    async def import_and_cancel(self) -> None:
        """Imports a model under a new name, chats with it, and cancels it."""
        async with self._client() as client:
            await self._cancel_imported(client)
            self._imported.append(name := f"lm{next(self._numbers)}")
            await client.import_model(self._model, name=name)
            await self._ask(name, stream=False)
            await self._cancel_imported(client)

    async def chat(self) -> None:
        """Asks for a complete answer, or hangs up in the middle of a streamed one."""
        await self._ask("lm", stream=self._rng.random() < 0.3)

    async def read_weights(self) -> None:
        """Records the last commits, once all training has ended."""
        async with self._client() as client:
            for name in TRAINED:
                await self._settle(await client.network(name))

    async def _repeat(self, operation: Operation, period_s: float) -> None:
        while True:
            due_s = self._recorder.now_s + period_s * self._rng.uniform(0.5, 1.5)
            await self.perform(operation)
            await asyncio.sleep(due_s - self._recorder.now_s)

    def _client(self, number: int = USER) -> AsyncClient:
        return AsyncClient(data_dir=self._nodes[number].data_dir)

    async def _settle(self, network: AsyncNetwork) -> int:
        """Records a network's commits until no job runs, and then its weights; returns the step."""
        while True:
            before = await self._idle_at(network)
            if before is not None:
                digest = await network.digest()
                if await self._idle_at(network) == before:
                    self._note_commit(network.name, *before, digest=digest)
                    return before[1]
            await asyncio.sleep(POLL_S)

    async def _idle_at(self, network: AsyncNetwork) -> tuple[int, int] | None:
        """Records the last commit; returns its term and step unless the network is busy."""
        job = await network.job()
        status = await network.status()
        if status.state not in ("ready", "training"):
            return None
        now = status.term, status.committed_step
        if now != self._seen.get(network.name):
            self._note_commit(network.name, *now)
        return None if job is not None and job["state"] in ("running", "waiting") else now

    def _note_commit(self, name: str, term: int, step: int, **digest: str) -> None:
        self._seen[name] = term, step
        self._recorder.note("commit", network=name, term=term, step=step, **digest)

    async def _cancel_imported(self, client: AsyncClient) -> None:
        while self._imported:
            with suppress(NotFoundError):  # the import or the cancellation was interrupted
                await (await client.network(self._imported[-1])).cancel()
            self._imported.pop()

    async def _ask(self, model: str, *, stream: bool) -> None:
        if not (url := self._nodes[USER].ready.get("api")):
            raise ConnectionError("the user's node is down")
        answer = await asyncio.to_thread(_complete, url, model, stream=stream)
        if not stream:
            self._answer = self._answer or answer
            if answer != self._answer:
                raise NodeError(f"{model} answered {answer!r} instead of {self._answer!r}")


def _complete(url: str, model: str, *, stream: bool) -> str:
    """Returns a model's answer, or only the first line of its stream."""
    messages = [{"role": "user", "content": "Hello"}]
    body = {"model": model, "messages": messages, "temperature": 0, "stream": stream}
    request = urllib.request.Request(
        f"{url}/v1/chat/completions",
        json.dumps({**body, "max_tokens": 64 if stream else 12}).encode(),
        {"Content-Type": "application/json"},
    )
    try:
        with _OPENER.open(request, timeout=CHAT_S) as reply:
            if stream:
                return str(reply.readline().decode())
            return str(json.load(reply)["choices"][0]["message"]["content"])
    except urllib.error.HTTPError as error:
        with error:
            raise ConnectionError(f"HTTP {error.code}: {error.read().decode()}") from None
