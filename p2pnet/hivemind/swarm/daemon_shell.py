"""Keeps this machine in a hivemind swarm, and restarts hivemind's Go daemon when it dies.

hivemind does its networking in a daemon, `p2pd`. `Daemon` runs one and is a full peer of
hivemind's DHT through it. A restarted daemon has the same peer id and port.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
import random
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self, TypeVar

from hivemind.utils.timed_storage import ValueWithExpiration

from p2pnet.base.backoff import Backoff
from p2pnet.base.keys import short
from p2pnet.errors import P2PNetError, ResourceError, UnreachableError, UsageError
from p2pnet.hivemind.datadir import GatewayDir
from p2pnet.hivemind.swarm import daemon_errors, swarm_shell
from p2pnet.hivemind.swarm.dht_entries import Found, Stored
from p2pnet.hivemind.swarm.dht_storage import BoundedStorage
from p2pnet.hivemind.swarm.p2pd_shell import (
    DaemonError,
    GoDaemon,
    address_flags,
    make_identity,
)
from p2pnet.hivemind.swarm.swarm_shell import DaemonLink

T = TypeVar("T")
logger = logging.getLogger(__name__)

DAEMON_CHECK_S = 5.0  # between health checks of daemon and swarm
WARN_ALONE_S = 60.0  # interval between warnings while no peer of the swarm answers
DHT_STORE_S = 15.0
GET_TIMEOUT_S = 10.0
NEVER = float("-inf")


@dataclass(frozen=True, slots=True)
class DaemonSettings:
    """The settings of a daemon.

    Args:
        data_dir: the node's; the gateway's files are in `gateway/` there.
        listen: multiaddrs; port 0 picks a free one, which is kept over restarts.
        announce: multiaddrs to announce instead of those listened on.
        initial_peers: multiaddrs with /p2p/ of the swarm to join; empty: start a new swarm.
        nat: whether to probe for NAT, map ports and use relays.
    """

    data_dir: Path
    listen: tuple[str, ...] = ("/ip4/0.0.0.0/tcp/0",)
    announce: tuple[str, ...] = ()
    initial_peers: tuple[str, ...] = ()
    nat: bool = False


class Daemon:
    """A peer of a hivemind swarm, for `async with`. `run` keeps it up, `up` waits for it.

    Not thread-safe: use it only on its event loop. While the daemon is down, every call fails
    immediately with UnreachableError; so do calls in progress when it dies. `handler`
    answers peers' calls, like a hivemind `ServicerBase`.
    """

    def __init__(self, settings: DaemonSettings, handler: Any) -> None:
        self._settings = settings
        self._dir = GatewayDir(settings.data_dir)
        self._rng = random.Random(os.urandom(8))
        self._backoff = Backoff(rng=self._rng)
        self._listen: tuple[str, ...] = ()
        self._handler = handler
        self._link: DaemonLink | None = None
        # our part of the DHT, kept while the daemon is down
        self._held: BoundedStorage | None = None
        self._up = asyncio.Event()
        self._why_down = "hivemind's daemon has not started yet"
        self.starts = 0  # a change means that the daemon was restarted
        # Both are empty until it is up, and stay the same over restarts.
        self.addrs: tuple[str, ...] = ()  # multiaddrs with /p2p/
        self.peer_id = ""

    async def __aenter__(self) -> Self:
        """Locks the data dir; call `run` next.

        Raises:
            ResourceError: another gateway runs in this data dir.
            UsageError: `initial_peers` has an invalid multiaddr.
        """
        swarm_shell.check_peers(self._settings.initial_peers)
        self._dir.open()
        return self

    async def __aexit__(self, *error: object) -> None:
        """Releases the data dir. The daemon has already ended with `run`."""
        self._dir.close()

    async def run(self) -> None:
        """Runs the daemon until cancelled, and restarts it when it dies.

        Raises:
            UsageError: its first start failed for a permanent reason, such as a bad multiaddr.
            ResourceError: likewise, because an address is taken.
        """
        make_identity(self._dir.identity)
        self._listen = self._dir.with_ports(self._settings.listen)
        while True:
            began = time.monotonic()
            try:
                await self._run_once()
            except DaemonError as error:
                problem = error.problem
            except P2PNetError:
                raise
            except Exception as error:  # hivemind raises many types
                logger.debug("hivemind's daemon failed", exc_info=True)
                problem = daemon_errors.failed(error)
            wait_s = self._backoff.failed(time.monotonic() - began)
            self._why_down = problem.text
            self._raise_if_permanent(problem)
            logger.warning("%s; retrying in %.0f s", problem.text, wait_s)
            await asyncio.sleep(wait_s)

    async def up(self) -> None:
        """Waits until the daemon is up."""
        await self._up.wait()

    @property
    def is_up(self) -> bool:
        return self._link is not None

    async def through(self, work: Callable[[Any], Awaitable[T]], timeout_s: float) -> T:
        """Returns `work(p2p)`, with a timeout: hivemind's own calls can hang forever.

        Args:
            work: calls peers through hivemind's `P2P`; its exceptions are passed on.

        Raises:
            UnreachableError: the daemon is down or dies, or the timeout expires.
        """
        daemon = self._linked().daemon
        try:
            return await daemon.while_it_runs(work(daemon.p2p), timeout_s)
        except DaemonError as error:
            raise _unreachable(str(error)) from None
        except TimeoutError:
            raise _unreachable(f"no answer within {timeout_s:g} s") from None

    async def store(self, items: Sequence[Stored]) -> int:
        """Stores values; returns how many the swarm accepted.

        A value is rejected if the stored one expires later.

        Raises:
            UnreachableError: as `through`.
        """
        node = self._linked().node
        if not items:
            return 0
        keys, values = [item.key for item in items], [item.value for item in items]
        expiries = [float(item.expires_unix_s) for item in items]
        subkeys = [item.subkey for item in items]
        accepted: dict[Any, bool] = await self.through(
            lambda _: node.store_many(keys, values, expiries, subkeys=subkeys), DHT_STORE_S
        )
        return sum(accepted.values())

    async def get(self, keys: Sequence[str], *, latest: bool = False) -> dict[str, Found]:
        """The values that are stored under the keys; keys without one are left out.

        Args:
            latest: ask all peers that may have a value instead of taking the first answer.

        Raises:
            UnreachableError: as `through`.
        """
        node = self._linked().node
        if not keys:
            return {}
        good_until = math.inf if latest else None  # see hivemind's `DHTNode.get`
        records = await self.through(lambda _: node.get_many(list(keys), good_until), GET_TIMEOUT_S)
        return {key: _found(records[key]) for key in keys if records[key] is not None}

    async def _run_once(self) -> None:
        """Runs the daemon from start to death; raises DaemonError."""
        if self._backoff.failures:
            logger.warning("restarting hivemind's daemon (try %d)", self._backoff.failures + 1)
        relays = self._settings.initial_peers if self._settings.nat else None
        flags = address_flags(self._listen, self._settings.announce, relays)
        daemon = await GoDaemon.start(self._dir.new_run_dir(), self._dir.identity, flags)
        try:
            node = await swarm_shell.join(daemon, self._settings.initial_peers, self._held)
            link = DaemonLink(daemon, node)
            await link.serve(self._handler)
            await self._run_while_up(link)
        finally:
            await daemon.stop()

    async def _run_while_up(self, link: DaemonLink) -> None:
        self.addrs = await link.addrs()
        self.peer_id = link.daemon.p2p.peer_id.to_base58()
        self._held = link.node.protocol.storage
        self._link = link
        self.starts += 1
        self._why_down = "hivemind's daemon has just died"
        if self.starts > 1:
            logger.warning(
                "hivemind's daemon is running again, with the same peer id %s",
                short(self.peer_id),
            )
        self._up.set()
        try:
            await self._watch(link)
        finally:
            self._link = None
            self._up.clear()
            link.close()

    async def _watch(self, link: DaemonLink) -> None:
        """Checks daemon and swarm until the daemon dies; raises DaemonError."""
        warned_at = NEVER
        while not link.daemon.ended.done():
            await asyncio.wait({link.daemon.ended}, timeout=DAEMON_CHECK_S)
            self.addrs = await link.addrs()
            problem = await swarm_shell.stay(link, self._settings.initial_peers, self._rng)
            now = time.monotonic()
            if problem is None and warned_at > NEVER:
                warned_at = NEVER
                logger.warning("reconnected to the hivemind swarm")
            elif problem is not None and now - warned_at >= WARN_ALONE_S:
                warned_at = now
                logger.warning("lost the hivemind swarm: %s; retrying", problem.text)
        raise DaemonError(link.daemon.how_it_ended())

    def _raise_if_permanent(self, problem: daemon_errors.Problem) -> None:
        if self.starts:  # it has worked before, so the problem may be temporary
            return
        if problem.taken:
            others = self._dir.with_ports(self._settings.listen, others=True)
            if others != self._listen:  # we had picked the port, so pick another
                self._listen = others
                return
        if problem.tries and self._backoff.failures >= problem.tries:
            kind = ResourceError if problem.taken else UsageError
            raise kind(problem.text)

    def _linked(self) -> DaemonLink:
        if self._link is None:
            raise _unreachable(self._why_down)
        return self._link


def _unreachable(why: str) -> UnreachableError:
    """The error for callers while the swarm cannot be reached."""
    return UnreachableError(f"the hivemind swarm is unreachable: {why}")


def _found(record: Any) -> Found:
    value, expires_unix_s = record
    subkeys = {}
    if isinstance(value, dict):
        subkeys = {
            subkey: _found(inner)
            for subkey, inner in value.items()
            if isinstance(inner, ValueWithExpiration)
        }
    return Found(None if subkeys else value, float(expires_unix_s), subkeys)
