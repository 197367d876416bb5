"""The compared DHTs, and how to start a peer of each."""

from __future__ import annotations

import importlib.util
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[1]
LOOPBACK = "/ip4/127.0.0.1/tcp/0"
HIVEMIND_PEERS = ROOT / "benchmarks/peers"


@dataclass(frozen=True)
class System:
    """One DHT implementation.

    Attributes:
        command: starts a peer, given the address to listen on.
        meets_at_start: a peer takes its bootstrap addresses on the command line.
        bulk: the number of keys in the bulk measurements.
        rounds_max: the most rounds that it takes part in; 1 for a slow system.
    """

    name: str
    command: tuple[str, ...]
    directory: Path
    meets_at_start: bool = False
    bulk: int = 200
    rounds_max: int = 9

    def peer(self, bootstrap: Sequence[str]) -> list[str]:
        """The command line of a new peer."""
        through = bootstrap if self.meets_at_start else ()
        return [*self.command, LOOPBACK, *through]


P2PNET = System("p2pnet", (sys.executable, "-m", "benchmarks.peers.p2pnet_dht"), ROOT)
HIVEMIND = System(
    "hivemind",
    (sys.executable, "hivemind_dht.py"),
    HIVEMIND_PEERS,
    meets_at_start=True,
)
STOCK = System(
    "py-libp2p KadDHT",
    (sys.executable, "-m", "benchmarks.peers.stock_kad"),
    ROOT,
    bulk=16,
    rounds_max=1,
)
ALL = (P2PNET, HIVEMIND, STOCK)

# The commands that users run, for measuring a whole node's memory and start-up.
P2PNET_NODE = (
    *(sys.executable, "-m", "p2pnet", "join", "--json", "--until-eof", "--device", "cpu"),
    "--dedicated",
)
HIVEMIND_NODE = (str(Path(sys.executable).with_name("hivemind-dht")),)


def why_no_hivemind() -> str:
    """Why hivemind is not installed; empty if it is. Does not import it."""
    if importlib.util.find_spec("hivemind") is not None:
        return ""
    reason = Path(sys.prefix, "no-hivemind.txt")  # written by `make`
    return reason.read_text().strip() if reason.exists() else "it is not installed"
