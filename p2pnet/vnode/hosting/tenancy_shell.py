"""The shell of `Tenancy`: writes its records, reads logs, and answers calls."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from p2pnet.base.clock import wall_ms
from p2pnet.base.datadir import finished_files, read_whole, write_private
from p2pnet.base.driver import Driver, TaskSet
from p2pnet.base.keys import short
from p2pnet.base.progress_shell import progress_timeout
from p2pnet.errors import P2PNetError, RefusedError, ResourceError, UnreachableError, file_errors
from p2pnet.hops.peers import Peers, may_compute
from p2pnet.hops.refusals import BUSY, FAILED
from p2pnet.log.cache import LogCache
from p2pnet.log.entries import parse_entry
from p2pnet.log.frozen import States, frozen_states
from p2pnet.log.network_log import Log
from p2pnet.v1 import common_pb2
from p2pnet.vnode.hosting import tenancy_events as m
from p2pnet.vnode.hosting.admission import Limits
from p2pnet.vnode.hosting.claims import RECORD_BYTES_MAX
from p2pnet.vnode.hosting.tenancy import Tenancy

logger = logging.getLogger(__name__)

READ_LOG_S = 60.0  # without a new entry


class Logs:
    """Reads logs for `Tenancy`, and remembers the states that no orchestrator may delete."""

    def __init__(self, swarm: Peers) -> None:
        self._cache = LogCache(swarm)
        self._frozen: dict[str, States] = {}  # by network id
        self._owners: dict[str, States] = {}  # likewise; see `Log.owners_states`

    def frozen_states(self, network_id: str) -> States:
        """A known network's immutable states, once its log has been read."""
        return self._frozen.get(network_id, {})

    def protected_states(self, network_id: str) -> States:
        """Its `frozen_states`, or else those of its owner's last commit."""
        return self.frozen_states(network_id) or self._owners.get(network_id, {})

    async def read(self, wanted: m.ReadLog) -> Sequence[common_pb2.Signed]:
        """Reads a log from a slot.

        Raises:
            UnreachableError: the read failed or timed out; the next one resumes where it stopped.
            ForgedError, MalformedError, UsageError: see `open_log` and `Log.read`.
        """
        log = self._cache.open(wanted.network_id, wanted.manifest, wanted.log_replicas)
        try:
            async with progress_timeout(READ_LOG_S):
                entries = await _read(log, wanted)
        except TimeoutError:
            raise UnreachableError(
                f"reading it takes over {READ_LOG_S:g} s and continues: try again later"
            ) from None
        if log.genesis is not None and wanted.network_id not in self._frozen:
            self._frozen[wanted.network_id] = frozen_states(log.genesis)
        self._owners[wanted.network_id] = log.owners_states
        return entries

    def tidy(self, is_known: Callable[[str], bool]) -> None:
        """Forgets logs of unknown networks, and the least recently read ones over the limits."""
        self._frozen = {key: states for key, states in self._frozen.items() if is_known(key)}
        self._owners = {key: states for key, states in self._owners.items() if is_known(key)}
        self._cache.evict(is_known)


async def _read(log: Log, wanted: m.ReadLog) -> Sequence[common_pb2.Signed]:
    entries = await log.read(wanted.from_slot)
    last = parse_entry(entries[-1]).slot if entries else wanted.from_slot - 1
    if wanted.claim is None or last >= wanted.at_least:
        return entries
    # The proposer notifies us and the log replicas concurrently, so they may learn it later.
    try:
        history = await log.confirm(wanted.claim)
    except P2PNetError as error:
        logger.debug("cannot find a claim in its log: %s", error)
        return entries
    return history.since(wanted.from_slot)


ASKS_MAX = 1024  # calls waiting for an answer
PART_ENTRIES = 16  # per chunk; verifying a signature takes a millisecond on a busy machine


def why_untrusted_hosts(swarm: Peers, manifest: common_pb2.Signed, hosts: Sequence[str]) -> str:
    """Why a network may not run on these hosts; "" if it may."""
    if why := swarm.policy().why_not_run(manifest):
        return why
    for host in (host for host in hosts if not may_compute(swarm, host, wall_ms())):
        return f"{swarm.policy().name} neither trusts peer {short(host)} nor gave it a credential"
    return ""


class TenancyFiles:
    """Stores a host's log positions in a directory, one file per network."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def read_all(self) -> dict[str, bytes]:
        """All stored records by network id; unreadable files are skipped with a warning."""
        records: dict[str, bytes] = {}
        for path in finished_files(self._directory):
            try:
                records[path.name] = read_whole(path, RECORD_BYTES_MAX) or b""
            except ResourceError as error:
                logger.warning("ignoring a stored log position: %s", error)
        return records

    def write(self, effect: m.Persist) -> None:
        """Writes a network's file, or deletes it; raises ResourceError."""
        path = self._directory / effect.network_id
        if effect.data is not None:
            write_private(path, effect.data)
            return
        with file_errors(f"{path} cannot be deleted"):
            path.unlink(missing_ok=True)


class TenancyShell:
    """Drives a `Tenancy`. Runs on the gRPC thread.

    The core's decisions apply immediately; its effects are performed one by one, in order.

    Args:
        carry_out: starts or stops VNodes, without waiting for them.
    """

    def __init__(
        self,
        swarm: Peers,
        limits: Limits,
        files: TenancyFiles,
        carry_out: Callable[[m.Begin | m.End], None],
    ) -> None:
        self._files = files
        self._carry_out = carry_out
        limits = replace(limits, why_untrusted=partial(why_untrusted_hosts, swarm))
        self.core = Tenancy.load(limits, files.read_all())
        self._logs = Logs(swarm)
        self.frozen_states = self._logs.frozen_states
        self.protected_states = self._logs.protected_states
        self._decided: list[m.Effect] = []  # effects of the current event
        self._batches: asyncio.Queue[Sequence[m.Effect]] = asyncio.Queue()
        self._driver = Driver[m.Event, m.Effect, RefusedError | None](
            self.core, self._decided.append, swarm.now, handled=self._queue_decided
        )
        self._worker: asyncio.Task[None] | None = None
        self._tasks = TaskSet("the table of hosted networks")

    async def close(self) -> None:
        """Stops all background work."""
        self._driver.close()
        await self._tasks.close()

    async def ask(self, request: m.Request, caller: str) -> None:
        """Passes a call to the core and waits for its reply; a refusal raises RefusedError."""
        if self._driver.asking >= ASKS_MAX:
            raise RefusedError("this peer has too many pending calls: try again later", code=BUSY)
        event = partial(m.Asked, caller=caller, request=request, wall_ms=wall_ms())
        if (no := await self._driver.ask(event)) is not None:
            raise no

    def feed(self, event: m.Event) -> None:
        """Passes an event to the core."""
        self._driver.feed(event)

    def _queue_decided(self) -> None:
        """Queues an event's effects, so that no reply is sent before its record is on disk."""
        if self._decided:
            self._batches.put_nowait(tuple(self._decided))
            self._decided.clear()
            if self._worker is None:
                self._worker = self._tasks.spawn(self._work())

    async def _work(self) -> None:
        while True:
            effects = await self._batches.get()
            lost: dict[str, str] = {}  # networks that cannot be hosted, and why
            for effect in effects:
                try:
                    await self._perform(effect, lost)
                except Exception as error:
                    logger.exception("internal error while hosting VNodes")
                    if isinstance(effect, m.Begin):
                        lost[effect.offer.network_id] = f"this peer failed: {error}"[:200]
            for network_id in lost:
                self.feed(m.NotPersisted(network_id))

    async def _perform(self, effect: m.Effect, lost: dict[str, str]) -> None:
        if isinstance(effect, m.Persist):
            try:
                await asyncio.to_thread(self._files.write, effect)
            except ResourceError as error:
                logger.error("cannot save a network's log position: %s", error)
                why = f"this peer cannot save its position in the network's log: {error}"
                lost[effect.network_id] = why
        elif isinstance(effect, m.ReadLog):
            self._tasks.spawn(self._read_log(effect))
        elif isinstance(effect, m.Reply):
            no = effect.refused
            if no is None and lost:
                no = RefusedError(next(iter(lost.values())), code=FAILED)
            self._driver.answer(effect.ask, no)
        elif not (isinstance(effect, m.Begin) and effect.offer.network_id in lost):
            self._carry_out(effect)

    async def _read_log(self, effect: m.ReadLog) -> None:
        network_id = effect.network_id
        try:
            entries = await self._logs.read(effect)
        except P2PNetError as error:
            self.feed(m.LogReadFailed(network_id, str(error)))
        except Exception:
            logger.exception("cannot read the log of network %s", network_id)
            self.feed(m.LogReadFailed(network_id, "an internal error occurred while reading it"))
        else:
            for at in range(PART_ENTRIES, len(entries), PART_ENTRIES):
                part = tuple(entries[at - PART_ENTRIES : at])
                self.feed(m.LogRead(network_id, part, more=True))
                await asyncio.sleep(0)  # lets other tasks run
            rest = max(0, len(entries) - 1) // PART_ENTRIES * PART_ENTRIES
            self.feed(m.LogRead(network_id, tuple(entries[rest:])))
        self._logs.tidy(lambda network_id: self.core.position(network_id) is not None)
