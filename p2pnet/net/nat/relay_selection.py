"""Relay policy: which peers a node asks to relay for it, and how many it serves. Sans-I/O."""

from __future__ import annotations

import random
from collections.abc import Iterable, Sequence

from p2pnet.errors import MalformedError

RELAYS = 2  # so that losing one relay causes no outage
RELAYS_ASKED_MAX = 8  # asked at a time
ASK_RELAY_S = 20.0
NO_RELAY_S = 1.0  # the retry interval while the node has no relay
RESERVED_S = 90.0  # the lifetime of a reservation that is not renewed
RELAYED_PEERS_MAX = 32  # that one relay serves
TRUSTED_RELAYED_MAX = 256  # a trusted node is often the only relay of a whole class
PORTS_MAX = 4  # per peer


def to_ask(using: Sequence[str], others: Iterable[str], rng: random.Random) -> list[str]:
    """The peers to ask in order: the current relays, for renewal, then random candidates."""
    candidates = [peer_id for peer_id in others if peer_id not in using]
    rng.shuffle(candidates)
    return [*using, *candidates[:RELAYS_ASKED_MAX]]


def refusal(ports: int, serves: int, bytes_per_s: float, most: int = RELAYED_PEERS_MAX) -> str:
    """Why a relay that already `serves` that many peers refuses another; "" if it accepts.

    Raises:
        MalformedError: no honest peer asks for this number of ports.
    """
    if not 1 <= ports <= PORTS_MAX:
        raise MalformedError(f"a peer asks a relay for {ports} ports")
    if not bytes_per_s:
        return "this peer relays nothing"
    return "this peer relays for as many as it can" if serves >= most else ""
