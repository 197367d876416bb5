"""Finds nodes of a p2pnet swarm by their introductions in a hivemind swarm.

A node cannot import hivemind, which has another libp2p. So a separate process does the lookup
(`p2pnet.hivemind.swarm.lookup`); the introductions that it returns are signed, and checked
here.
"""

from __future__ import annotations

import base64
import json
import logging
import random
import sys

import trio

from p2pnet.base import clock
from p2pnet.bootstrap.introduction import OpenIntroduction, choose, key_of
from p2pnet.bootstrap.sources import HivemindSource
from p2pnet.errors import UnreachableError
from p2pnet.platforms.processes import OWN_GROUP

SWARM_LOOKUP_S = 60.0  # mostly for loading hivemind from a slow disk
SAID = "p2pnet: "  # begins the process's error message
_SENTENCE_CHARS_MAX = 800
_LOOKUP = "p2pnet.hivemind.swarm.lookup"

logger = logging.getLogger(__name__)


async def look_up(
    source: HivemindSource, kad_protocol: str, rng: random.Random
) -> list[OpenIntroduction]:
    """Returns one to eight introductions of nodes to join through.

    Raises:
        UnreachableError: the lookup failed, or no introduction is usable.
    """
    raws = await _ask(source)
    chosen = choose(raws, source.name, kad_protocol, clock.wall_ms(), rng)
    for reason, count in chosen.left_out.most_common():
        logger.info("ignored introductions under %s: %d x %s", key_of(source.name), count, reason)
    if not chosen.introductions:
        reasons = "; ".join(f"{n} x {reason}" for reason, n in chosen.left_out.most_common(3))
        raise UnreachableError(
            f"no usable introduction under {key_of(source.name)} in the hivemind swarm: {reasons}"
        )
    return list(chosen.introductions)


async def _ask(source: HivemindSource) -> list[bytes]:
    command = [sys.executable, "-P", "-m", _LOOKUP, "--name", source.name, *source.addrs]
    try:
        with trio.fail_after(SWARM_LOOKUP_S):
            done = await trio.run_process(
                command,
                capture_stdout=True,
                capture_stderr=True,
                check=False,
                **OWN_GROUP,  # Ctrl-C must reach only the node, which ends this process
            )
    except trio.TooSlowError:
        raise UnreachableError(
            f"the lookup in the hivemind swarm took over {SWARM_LOOKUP_S:g} s: is this machine "
            "busy?"
        ) from None
    except OSError as error:
        raise UnreachableError(
            f"cannot start the lookup in the hivemind swarm: {error.strerror}"
        ) from None
    if done.returncode:
        raise UnreachableError(_sentence(bytes(done.stderr), done.returncode))
    try:
        return [base64.b64decode(text, validate=True) for text in json.loads(done.stdout)]
    except (ValueError, TypeError):
        raise UnreachableError("the lookup in the hivemind swarm returned garbage") from None


def _sentence(stderr: bytes, returncode: int) -> str:
    lines = stderr.decode(errors="replace").splitlines()
    for line in reversed(lines):
        if line.startswith(SAID):
            return line.removeprefix(SAID)[:_SENTENCE_CHARS_MAX]
    last = lines[-1][:_SENTENCE_CHARS_MAX] if lines else "no output"
    return f"the lookup in the hivemind swarm failed with exit code {returncode}: {last}"
