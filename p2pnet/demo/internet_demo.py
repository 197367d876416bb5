"""`p2pnet demo --internet`: the demo on ten hosts, seven of them behind NAT.

`virtual_internet.py` creates their networks on this machine; the rest is as in `local_demo.py`.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from p2pnet.api.blocking import Client
from p2pnet.base.keys import short
from p2pnet.client.node_process import P2PNET
from p2pnet.data.datasets import open_data
from p2pnet.demo.local_demo import DemoSwarm, Reporter, digits_spec, run_demo
from p2pnet.demo.virtual_internet import Internet, missing_requirement
from p2pnet.errors import LocalError
from p2pnet.node.event_bus import read_lines
from p2pnet.testing.local_swarm import LocalNode

HOSTS = 10
LINK_MBIT, ROUND_STEPS = (2, 10), 30  # uplink and downlink; steps per round
# An explanation for each `how` of the `way` event.
ROUTE_WORDS = {
    "local": "same home network: dialed at its private address",
    "called back": "connection reversal: the host behind NAT dials the public caller",
    "punched": "hole punching: both hosts dial at the same moment",
    "relayed": "a public node forwards the encrypted traffic",
}


def run_demo_internet(kill: bool, report: Reporter) -> dict[str, Any]:
    """Runs the demo; see `run_demo`.

    Raises:
        LocalError: this machine cannot create network namespaces with NAT.
    """
    if reason := missing_requirement():
        raise LocalError(reason)
    with Internet() as internet:
        swarm = _InternetSwarm(internet)
        report.say("a small internet on this machine:")
        for number, host in enumerate(swarm.hosts):
            report.say(f"  host {number}: {internet.describe(host)}")
        with internet.entered(swarm.hosts[-1]):  # the client shares the last host's network view
            return run_demo(swarm, HOSTS, report, kill=kill)


class _InternetSwarm(DemoSwarm):
    def __init__(self, internet: Internet) -> None:
        """Creates the hosts: first the bootstrap peer, then the orchestrator, last the client's."""
        self.internet = internet
        first, shared = internet.public(), internet.home()
        self.hosts = [first, shared, internet.beside(shared), internet.public(), internet.public()]
        self.hosts += [internet.home(), internet.home(symmetric=True)]
        self.hosts += [internet.home() for _ in range(HOSTS - len(self.hosts))]

    def command(self, number: int) -> list[str]:
        return self.internet.command(self.hosts[number], *P2PNET, "join")

    def is_ready(self, row: dict[str, Any]) -> bool:
        """See `LocalSwarm`. The node must also have determined its reachability."""
        return super().is_ready(row) and bool(row["capabilities"]["reach"])

    def members_ready(self, rows: list[dict[str, Any]], report: Reporter) -> None:
        found = {row["peer_id"]: row["capabilities"] for row in rows}
        for node in self.nodes:
            relays = " and ".join(map(self._name, found[node.peer_id]["relays"]))
            path = f"through {relays}" if relays else "directly"
            report.say(f"  others reach host {node.number} ({short(node.peer_id)}) {path}")

    def result(self, report: Reporter, client: Client) -> dict[str, Any]:
        """See `DemoSwarm`. Trains a round over slow links, then reports the routes of calls."""
        trained = self._train_round(report, client)
        latest = {(node.number, to): how for node in self.nodes for to, how in self._routes(node)}
        routes = [{"from": one, "to": to, "how": how} for (one, to), how in sorted(latest.items())]
        report.say("routes of calls to hosts behind NAT:")
        for how, why in ROUTE_WORDS.items():
            if pairs := [f"{row['from']} to {row['to']}" for row in routes if row["how"] == how]:
                report.say(f"  {how} ({why}): {', '.join(pairs)}")
        hosts = [
            {"peer_id": node.peer_id, "place": self.internet.describe(self.hosts[node.number])}
            for node in self.nodes
        ]
        return {"round": trained, "hosts": hosts, "ways": routes}

    def _train_round(self, report: Reporter, client: Client) -> dict[str, Any]:
        """Limits the home networks' bandwidth, and trains another network for one DiLoCo round."""
        for host in self.hosts:
            if self.internet.is_home(host):
                self.internet.slow_down(host, *LINK_MBIT)
        spec = digits_spec() | {"name": "digits-apart", "rounds": {"steps": ROUND_STEPS}}
        network = client.submit(spec)
        data, began = open_data("digits:train"), time.monotonic()
        size = -(-len(data[0]) // ROUND_STEPS)
        network.train(data, epochs=1, batch_size=size)
        took_s, parts = time.monotonic() - began, network.status().round.trainers
        counted = sum(part.done and not part.why for part in parts)
        up, down = LINK_MBIT
        report.say(
            f"home networks now have {up} Mbit/s up and {down} down: {counted} of {len(parts)} "
            f"hosts trained a DiLoCo round of {ROUND_STEPS} steps and exchanged their updates in "
            f"{took_s:.0f} s"
        )
        return {"hosts": len(parts), "counted": counted, "seconds": round(took_s, 1)}

    def _routes(self, node: LocalNode) -> Iterator[tuple[int, str]]:
        with suppress(FileNotFoundError):  # a killed host's data directory is deleted
            for line in read_lines(node.data_dir / "events.jsonl"):
                if (event := json.loads(line))["event"] == "way":
                    yield self.by_peer(event["peer"]).number, event["how"]

    def _name(self, peer_id: str) -> str:
        return f"host {self.by_peer(peer_id).number}"
