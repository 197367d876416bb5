"""Translates errors of hivemind and its daemon p2pd into actionable messages. Sans-I/O.

The patterns match the messages of hivemind 1.1.12.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from p2pnet.base.installation import install_command
from p2pnet.base.text import printable

REINSTALL = f"reinstall it with `{install_command('hivemind', reinstall=True)}`"
_LINE_CHARS_MAX = 200
_PROBLEMS_SHOWN_MAX = 3
_TAKEN_TRIES = 3  # a killed process may hold its port for another moment

_LISTENING = re.compile(r"listen (?:tcp|udp)[46]? (\S+): (?:bind: )?(.+?)\]?$")
_BAD_ADDR = re.compile(r'failed to parse multiaddr "([^"]*)": (.+)$')
_CLOCKS = re.compile(r"local: ([0-9.]+), peer: ([0-9.]+)")


@dataclass(frozen=True, slots=True)
class Problem:
    """The reason that the daemon is down.

    `text` states what happened and what to do, without a capital or full stop. `tries` is the
    number of failed initial starts after which to give up (0: never). `taken` means that the port
    is in use.
    """

    text: str
    tries: int = 0
    taken: bool = False


def ended(lines: Sequence[str], code: int, identity: str) -> Problem:
    """Explains why the daemon exited during startup.

    Args:
        lines: the last lines of its output.
        code: the exit code as in a shell: 126 not executable, 128 + n killed by signal n.
        identity: the file with its private key.
    """
    for line in reversed(lines):
        if found := _BAD_ADDR.search(line):
            return Problem(
                f"hivemind's daemon cannot use the multiaddr {_clipped(found[1])} "
                f"({_clipped(found[2])}): write it like /ip4/203.0.113.7/tcp/31337",
                tries=1,
            )
        if found := _LISTENING.search(line):
            return _cannot_listen(found[1], found[2])
    last = _clipped(lines[-1]) if lines else "nothing"
    if code in (126, 127):
        last = last.rpartition(": 1: ")[2]  # after the name of the shell, and the line
        return Problem(f"hivemind's daemon cannot be executed ({last}): {REINSTALL}", tries=1)
    if "private key" in last or "unmarshal" in last or "proto:" in last:
        return Problem(
            f"hivemind's daemon cannot read the gateway's key in {identity} ({last}): delete the "
            "file, and the gateway creates a new key with another peer id",
            tries=1,
        )
    if code > 128:
        return Problem(
            f"hivemind's daemon was killed by signal {code - 128} while starting: check whether "
            "the machine is out of memory"
        )
    return Problem(f"hivemind's daemon exited with code {code}; its last output: {last}")


def silent(lines: Sequence[str], timeout_s: float) -> Problem:
    """The daemon did not start before the timeout."""
    last = f"last output: {_clipped(lines[-1])}" if lines else "no output"
    return Problem(
        f"hivemind's daemon was not ready within {timeout_s:g} s ({last}): check whether the "
        "machine is busy or out of memory"
    )


def unreached(problems: Mapping[str, str]) -> Problem:
    """No initial peer could be reached. `problems`: the reason by address."""
    shown = [f"{addr}: {why}" for addr, why in list(problems.items())[:_PROBLEMS_SHOWN_MAX]]
    if len(problems) > _PROBLEMS_SHOWN_MAX:
        shown.append(f"{len(problems) - _PROBLEMS_SHOWN_MAX} more")
    return Problem(
        f"no peer of the hivemind swarm can be reached ({', '.join(shown)}): check the addresses "
        "given with --initial-peers, and that one of these peers is running"
    )


def dial_problem(message: str) -> str:
    """Why a peer was not reached, from p2pd's error message."""
    for pattern, reason in (
        ("connection refused", "connection refused"),
        ("peer id mismatch", "a peer with another id answers there"),
        ("no such host", "unknown host name"),
        ("no route to host", "no route to host"),
        ("network is unreachable", "no route to its IP network"),
        ("no good addresses", "unsupported kind of address"),
        ("i/o timeout", "no answer: it is off or behind a firewall"),
        ("context deadline exceeded", "no answer: it is off or behind a firewall"),
        ("failed to negotiate security", "not a hivemind peer"),
        ("dial to self", "this gateway's own address"),
    ):
        if pattern in message:
            return reason
    return _clipped(message.removeprefix("Connect failed. msg="))


def not_joined(message: str, announced: Sequence[str]) -> Problem:
    """The initial peers were reached, but joining hivemind's DHT failed."""
    if found := _CLOCKS.search(message):
        off_s = float(found[1]) - float(found[2])
        return Problem(
            f"this machine's clock is {abs(off_s):.0f} s {'ahead of' if off_s > 0 else 'behind'} "
            "the hivemind swarm's, which allows 3 s: set it with NTP (`timedatectl set-ntp true`)"
        )
    if "can't access this node" in message:
        where = ", ".join(announced) or "any of its addresses"
        return Problem(
            f"the hivemind swarm cannot reach this machine at {where}: open that port in firewall "
            "and router, give the public address with --announce, or try --nat"
        )
    if "none of the initial_peers responded" in message:
        return Problem(
            "the initial peers can be reached but do not answer as peers of a hivemind DHT: "
            "check that --initial-peers names peers of a swarm with hivemind 1.1"
        )
    return Problem(f"cannot join the hivemind swarm: {_clipped(message)}")


def died(lines: Sequence[str], code: int) -> Problem:
    """The daemon has died after it was up."""
    if code > 128:
        how = f"was killed by signal {code - 128}"
    else:
        how = f"exited with code {code}" + (f" ({_clipped(lines[-1])})" if lines else "")
    return Problem(f"hivemind's daemon {how}: the swarm is unreachable until it has restarted")


def hung(timeout_s: float) -> Problem:
    """The daemon is running but does not answer."""
    return Problem(f"hivemind's daemon has not answered for {timeout_s:g} s and is stopped")


def failed(error: BaseException) -> Problem:
    """hivemind has raised an undocumented exception."""
    return Problem(f"hivemind failed ({type(error).__name__}: {_clipped(str(error))})")


def _cannot_listen(addr: str, why: str) -> Problem:
    if "address already in use" in why:
        return Problem(
            f"another program uses {addr}: stop it, or choose another port with --listen (0 picks "
            "a free one)",
            tries=_TAKEN_TRIES,
            taken=True,
        )
    if "permission denied" in why:
        return Problem(
            f"no permission to listen on {addr}: choose a port above 1023 with --listen", tries=1
        )
    if "cannot assign requested address" in why:
        return Problem(
            f"{addr} is not an address of this machine: give one with --listen, or "
            "/ip4/0.0.0.0/tcp/0 for all",
            tries=1,
        )
    return Problem(f"hivemind's daemon cannot listen on {addr}: {_clipped(why)}")


def _clipped(text: str) -> str:
    text = " ".join(printable(text).split())
    return text if len(text) <= _LINE_CHARS_MAX else f"{text[:_LINE_CHARS_MAX]}…"
