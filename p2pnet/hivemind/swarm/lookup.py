"""Finds introductions of p2pnet nodes in a hivemind swarm, for a node that wants to join.

    python -P -m p2pnet.hivemind.swarm.lookup [--name NAME] MULTIADDR...

prints a JSON list of introductions, each a `Signed` in base64. Exit codes:

    0 found some                             3 hivemind is not installed or cannot be loaded
    2 invalid multiaddr or name              4 no peer of the hivemind swarm can be reached
    5 no introductions under that name       6 hivemind's daemon does not work

On failure it prints one sentence to standard error, which begins with "p2pnet: ". It is a
DHT client only, does not announce itself, and leaves no process or socket behind.
"""

from __future__ import annotations

import argparse
import asyncio
import base64
import json
import os
import random
import secrets
import signal
import sys
import tempfile
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from p2pnet.base.clock import wall_ms
from p2pnet.base.datadir import SOCKET_PATH_BYTES_MAX
from p2pnet.bootstrap.introduction import (
    ENCODED_BYTES_MAX,
    MAIN,
    check_name,
    key_of,
    open_introduction,
)
from p2pnet.bootstrap.sources import check_hivemind, check_installed
from p2pnet.errors import MalformedError, P2PNetError, UsageError
from p2pnet.hivemind.bootstrap import SAID
from p2pnet.hivemind.swarm import daemon_errors

if TYPE_CHECKING:
    from p2pnet.hivemind.swarm.p2pd_shell import GoDaemon

USAGE, NO_HIVEMIND, UNREACHED, EXIT_NOTHING, BROKEN = 2, 3, 4, 5, 6
LOOKUP_DEADLINE_S = 20.0  # once hivemind is loaded
LOOKUP_DIAL_S = 6.0
SUBKEYS_MAX = 4096  # checked per peer's answer
FOUND_MAX = 64
_SOCKET_NAME_BYTES = 40
_PACKING_BYTES = 8  # msgpack's overhead per value


class Failed(P2PNetError):
    """The lookup failed; `code` is the exit code."""

    def __init__(self, code: int, sentence: str) -> None:
        super().__init__(sentence)
        self.code = code


def main(arguments: Sequence[str] | None = None) -> int:
    """Runs the lookup; returns the exit code."""
    parser = argparse.ArgumentParser(prog="p2pnet.hivemind.swarm.lookup")
    parser.add_argument("--name", default=MAIN)
    parser.add_argument("addrs", nargs="+", metavar="MULTIADDR")
    options = parser.parse_args(arguments)
    try:
        try:
            check_name(options.name)
            for addr in options.addrs:
                check_hivemind(addr)
        except MalformedError as error:
            raise Failed(USAGE, str(error)) from None
        _load()
        found = asyncio.run(_find(options.name, options.addrs))
    except Failed as error:
        sys.stderr.write(f"{SAID}{error}\n")
        return error.code
    except asyncio.CancelledError:
        return 128 + signal.SIGTERM
    sys.stdout.write(json.dumps([base64.b64encode(raw).decode() for raw in found]) + "\n")
    return 0


def _load() -> None:
    """Imports hivemind, which takes seconds and may be missing."""
    os.environ.setdefault("OMP_NUM_THREADS", "1")  # it loads torch, which computes nothing here
    try:
        check_installed()
        import hivemind  # noqa: F401
    except UsageError as error:
        raise Failed(NO_HIVEMIND, str(error)) from None
    except Exception as error:  # wrong version, other Python, partly removed …
        raise Failed(
            NO_HIVEMIND,
            f"hivemind is installed but cannot be loaded ({type(error).__name__}: "
            f"{str(error)[:200]}): {daemon_errors.REINSTALL}",
        ) from None


async def _find(name: str, addrs: Sequence[str]) -> list[bytes]:
    from hivemind.p2p import P2P

    from p2pnet.hivemind.swarm.p2pd_shell import (
        DaemonError,
        GoDaemon,
        address_flags,
        redirect_logs,
    )

    loop, task = asyncio.get_running_loop(), asyncio.current_task()
    assert task is not None
    loop.add_signal_handler(signal.SIGTERM, task.cancel)
    redirect_logs(loop)
    with tempfile.TemporaryDirectory(
        prefix="p2pnet-lookup-", dir=_folder(), ignore_cleanup_errors=True
    ) as folder:
        identity = Path(folder, "identity")
        P2P.generate_identity(str(identity))
        daemon: GoDaemon | None = None
        try:
            async with asyncio.timeout(LOOKUP_DEADLINE_S):
                flags = address_flags(["/ip4/127.0.0.1/tcp/0"])
                daemon = await GoDaemon.start(Path(folder), identity, flags)
                return await _ask(daemon, name, addrs)
        except DaemonError as error:
            raise Failed(BROKEN, error.problem.text) from None
        except TimeoutError:
            raise Failed(
                UNREACHED, f"the hivemind swarm did not answer within {LOOKUP_DEADLINE_S:g} s"
            ) from None
        finally:
            if daemon is not None:
                await daemon.stop()


def _folder() -> str:
    """A directory short enough for the path of a socket."""
    folder = tempfile.gettempdir()
    fits = len(os.fsencode(folder)) + _SOCKET_NAME_BYTES <= SOCKET_PATH_BYTES_MAX
    return folder if fits else "/tmp"


async def _ask(daemon: GoDaemon, name: str, addrs: Sequence[str]) -> list[bytes]:
    from hivemind.dht.node import DHTNode
    from hivemind.dht.routing import DHTID
    from hivemind.dht.storage import DictionaryDHTValue
    from hivemind.utils import MSGPackSerializer

    reached = await _connect(daemon, addrs)
    try:
        node = await daemon.while_it_runs(
            DHTNode.create(
                p2p=daemon.p2p,
                initial_peers=reached,
                client_mode=True,
                strict=False,  # a lookup also works with a wrong clock
                cache_locally=False,
                cache_nearest=0,
            ),
            LOOKUP_DEADLINE_S,
        )
    except RuntimeError:
        raise Failed(
            UNREACHED,
            f"{', '.join(reached)} can be reached but does not answer as a peer of a hivemind DHT",
        ) from None
    key = DHTID.generate(key_of(name))
    nearest = await daemon.while_it_runs(
        node.find_nearest_nodes([key], exclude_self=True), LOOKUP_DEADLINE_S
    )
    # Not hivemind's own `get`: one invalid value makes it fail entirely, and a plain value
    # hides all sub-keys.
    answers = await asyncio.gather(
        *(
            daemon.while_it_runs(node.protocol.call_find(peer, [key]), LOOKUP_DEADLINE_S)
            for peer in nearest[key].values()
        )
    )
    rng = random.Random(secrets.token_bytes(32))
    packed: list[object] = []
    for answer in answers:
        held = answer[key][0] if answer else None
        if held is not None and isinstance(held.value, DictionaryDHTValue):
            of_one = [value for value, _ in held.value.data.values()]
            packed += rng.sample(of_one, min(len(of_one), SUBKEYS_MAX))
    found = introductions(packed, MSGPackSerializer.loads, name, wall_ms(), rng)
    if not found:
        raise Failed(
            EXIT_NOTHING,
            f"the hivemind swarm has no introduction under {key_of(name)}: check the name, and "
            "that a gateway with this --name is running there (`p2pnet gateway hivemind`)",
        )
    return found


async def _connect(daemon: GoDaemon, addrs: Sequence[str]) -> list[str]:
    """Connects to all addresses; returns those that were reached."""
    from p2pnet.hivemind.swarm.swarm_shell import dial

    problems = await dial(daemon, addrs, LOOKUP_DIAL_S)
    reached = [addr for addr in addrs if addr not in problems]
    if not reached:
        each = "; ".join(f"{addr}: {problems[addr]}" for addr in addrs)
        raise Failed(UNREACHED, f"no peer of the hivemind swarm can be reached: {each}")
    return reached


def introductions(
    packed: Iterable[object],
    unpack: Callable[[bytes], object],
    name: str,
    now_ms: int,
    rng: random.Random,
) -> list[bytes]:
    """The valid introductions among the values under the key, in random order.

    Args:
        packed: the stored values, which are untrusted; `unpack` may raise anything.
    """
    good: dict[bytes, None] = {}
    for value in packed:
        if not isinstance(value, bytes) or len(value) > ENCODED_BYTES_MAX + _PACKING_BYTES:
            continue
        try:
            raw = unpack(value)
            if isinstance(raw, bytes) and raw not in good:
                open_introduction(raw, name, now_ms)
                good[raw] = None
        except Exception:  # a RemoteError, or anything from a parser
            continue
    return rng.sample(list(good), min(len(good), FOUND_MAX))


if __name__ == "__main__":
    sys.exit(main())
