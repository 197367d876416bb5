"""`p2pnet demo --internet`: the demo on ten hosts, seven of which nobody can dial.

Their networks are made on this machine by `small_internet.py`; the rest is as in `demo.py`.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from importlib import resources
from typing import Any

import yaml

from p2pnet.base.keys import short
from p2pnet.client import Client
from p2pnet.client.local_swarm import P2PNET, LocalNode
from p2pnet.data.datasets import open_data
from p2pnet.errors import LocalError
from p2pnet.features.demo.local_demo import DemoSwarm, Reporter, run_demo
from p2pnet.features.demo.virtual_internet import Internet, why_not
from p2pnet.node.event_bus import read_lines

HOSTS = 10
LINE_MBIT, ROUND = (2, 10), 30  # up and down; steps
# What `way` events say, and how it came to that.
WAYS = {
    "local": "in the same home: dialled there",
    "called back": "the caller is public: the one at home dials it, by request",
    "punched": "both dial at the same moment, so that their routers let them in",
    "relayed": "a public node passes everything on, encrypted",
}


def run_demo_internet(kill: bool, report: Reporter) -> dict[str, Any]:
    """Runs the demo; see `run_demo`.

    Raises:
        LocalError: this machine cannot make networks; says why.
    """
    if reason := why_not():
        raise LocalError(reason)
    with _hosts() as (internet, hosts):
        report.say("a small internet on this machine:")
        for number, host in enumerate(hosts):
            report.say(f"  host {number}: {internet.describe(host)}")
        make = partial(_InternetSwarm, internet=internet, hosts=hosts)
        with internet.entered(hosts[-1]):  # whose node we use, and then reach others as it does
            return run_demo(HOSTS, kill, report, make=make)


@contextmanager
def _hosts() -> Iterator[tuple[Internet, list[str]]]:
    """The first is the bootstrap peer, the second orchestrates, the last one is ours."""
    with Internet() as internet:
        first, shared = internet.public(), internet.home()
        hosts = [first, shared, internet.beside(shared), internet.public(), internet.public()]
        hosts += [internet.home(), internet.home(symmetric=True)]
        hosts += [internet.home() for _ in range(HOSTS - len(hosts))]
        yield internet, hosts


@dataclass
class _InternetSwarm(DemoSwarm):
    internet: Internet = field(kw_only=True)
    hosts: list[str] = field(kw_only=True)

    def command(self, number: int) -> list[str]:
        """See `LocalSwarm`."""
        return self.internet.command(self.hosts[number], *P2PNET, "join")

    def is_ready(self, row: dict[str, Any]) -> bool:
        """See `LocalSwarm`: it has found out, too, how others reach it."""
        return super().is_ready(row) and bool(row["capabilities"]["reach"])

    def members_ready(self, rows: list[dict[str, Any]], report: Reporter) -> None:
        """See `DemoSwarm`."""
        found = {row["peer_id"]: row["capabilities"] for row in rows}
        for node in self.nodes:
            relays = " and ".join(map(self._name, found[node.peer_id]["relays"]))
            way = f"through {relays}" if relays else "directly"
            report.say(f"  others reach host {node.number} ({short(node.peer_id)}) {way}")

    def result(self, report: Reporter, client: Client) -> dict[str, Any]:
        """See `DemoSwarm`: a round over slow lines, and by which ways calls went, last."""
        trained = self._train_apart(report, client)
        ways = {(node.number, to): how for node in self.nodes for to, how in self._ways(node)}
        report.say("ways that calls took to hosts that nobody can dial:")
        for how, why in WAYS.items():
            pairs = [f"{one} to {other}" for (one, other), it in sorted(ways.items()) if it == how]
            if pairs:
                report.say(f"  {how} ({why}): {', '.join(pairs)}")
        places = {
            node.peer_id: self.internet.describe(self.hosts[node.number]) for node in self.nodes
        }
        return {
            "round": trained,
            "hosts": [{"peer_id": peer_id, "place": place} for peer_id, place in places.items()],
            "ways": [
                {"from": one, "to": to, "how": how} for (one, to), how in sorted(ways.items())
            ],
        }

    def _train_apart(self, report: Reporter, client: Client) -> dict[str, Any]:
        """All homes get slow lines, and train another network apart for a round."""
        for host in self.hosts:
            if self.internet.is_home(host):
                self.internet.slow_down(host, *LINE_MBIT)
        spec = yaml.safe_load(resources.files("p2pnet").joinpath("data/digits.yaml").read_bytes())
        network = client.submit({**spec, "name": "digits-apart", "rounds": {"steps": ROUND}})
        data, began = open_data("digits:train"), time.monotonic()
        size = -(-len(data[0]) // ROUND)
        network.train(data, epochs=1, batch_size=size)
        took_s, parts = time.monotonic() - began, network.status().round.trainers
        counted = sum(it.done and not it.why for it in parts)
        up, down = LINE_MBIT
        report.say(
            f"now homes have {up} Mbit/s up and {down} down: {counted} of {len(parts)} hosts have "
            f"trained another network apart for {ROUND} steps, and shared what had changed, in "
            f"{took_s:.0f} s"
        )
        return {"hosts": len(parts), "counted": counted, "seconds": round(took_s, 1)}

    def _ways(self, node: LocalNode) -> Iterator[tuple[int, str]]:
        with suppress(FileNotFoundError):  # the disk of a host that was killed is gone, too
            for line in read_lines(node.data_dir / "events.jsonl"):
                if (event := json.loads(line))["event"] == "way":
                    yield self.by_peer(event["peer"]).number, event["how"]

    def _name(self, peer_id: str) -> str:
        return f"host {self.by_peer(peer_id).number}"
