"""Which peers a node asks to relay for it, and for how many it relays. Pure."""

from __future__ import annotations

import random
from collections.abc import Iterable, Sequence

from p2pnet.errors import MalformedError

RELAYS = 2  # so that nobody notices when one goes
CANDIDATES_MAX = 8  # asked at a time
ASK_EVERY_S = 20.0
SOON_S = 1.0  # as long as there is none
KEPT_S = 90.0  # without being asked again
PEERS_MAX = 32  # that one relay serves
PORTS_MAX = 4  # each


def to_ask(using: Sequence[str], others: Iterable[str], rng: random.Random) -> list[str]:
    """The relays in use, which must be asked again; then others, as long as there are too few."""
    candidates = [peer_id for peer_id in others if peer_id not in using]
    rng.shuffle(candidates)
    return [*using, *candidates[:CANDIDATES_MAX]]


def refusal(ports: int, serves: int, bytes_per_s: float) -> str:
    """Why a relay that serves so many has no ports for one more; "" if it has.

    Raises:
        MalformedError: no honest peer asks for so many.
    """
    if not 1 <= ports <= PORTS_MAX:
        raise MalformedError(f"a peer asks a relay for {ports} ports")
    if not bytes_per_s:
        return "this peer relays nothing"
    return "this peer relays for as many as it can" if serves >= PEERS_MAX else ""
