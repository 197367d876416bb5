"""What a node measures, as Prometheus reads it.

Names and units follow https://prometheus.io/docs/practices/naming/.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from statistics import median
from typing import Any

from prometheus_client import CollectorRegistry, ProcessCollector
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, InfoMetricFamily
from prometheus_client.exposition import choose_encoder
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from p2pnet import __version__
from p2pnet.client.inspection.describe import member_json
from p2pnet.client.session import Session
from p2pnet.v1 import control_pb2 as pb

STATES = ("alive", "suspect", "failed", "left")
_NETWORK = ("network", "network_id")


@dataclass(frozen=True, slots=True)
class Seen:
    """What a node says of itself. `members`: as `p2pnet members --json` prints them."""

    peer_id: str
    bootstrap_peers: int
    members: Sequence[Mapping[str, Any]]
    dht: Mapping[str, float]
    events: Mapping[str, int]
    decided: Sequence[Mapping[str, Any]]
    sent: Mapping[tuple[str, str], int] = field(default_factory=dict)
    """Bytes by network: its name and id."""

    @property
    def others(self) -> list[Mapping[str, Any]]:
        """The other live members."""
        alive = (it for it in self.members if it["state"] == "alive")
        return [it for it in alive if it["peer_id"] != self.peer_id]

    @property
    def ready(self) -> bool:
        """Whether it is in its swarm, which it may have started."""
        return bool(self.others) or not self.bootstrap_peers


async def look(session: Session) -> Seen:
    """Asks the local node; raises UsageError if it does not answer."""
    info = await session.ask_node(pb.InfoRequest())
    members = await session.ask_node(pb.MembersRequest())
    figures = await session.ask_node(pb.FiguresRequest())
    return Seen(
        info.peer_id,
        info.peers_wanted,
        [member_json(row) for row in members.members],
        dict(figures.dht),
        dict(figures.events),
        [json.loads(line) for line in figures.decided],
        {(it.network, it.network_id): it.size_bytes for it in figures.sent},
    )


def write(seen: Seen, accept: str, *, in_node: bool = True) -> tuple[bytes, str]:
    """All metrics, and their content type: the newest format that the reader accepts.

    Args:
        in_node: whether this process is the node, so that its figures count.
    """
    registry = CollectorRegistry()
    registry.register(_Families(seen))
    if in_node:
        ProcessCollector(namespace="p2pnet", registry=registry)
    encode, content_type = choose_encoder(accept)
    return encode(registry), content_type


class _Families(Collector):
    def __init__(self, seen: Seen) -> None:
        self._seen = seen

    def collect(self) -> Iterator[Metric]:
        """See `Collector`."""
        yield from _of_the_swarm(self._seen)
        yield from _of_this_machine(self._seen)
        yield from _of_networks(self._seen)
        yield from _of_hops(self._seen)
        yield from _of_the_dht(self._seen)


def _of_the_swarm(seen: Seen) -> Iterator[Metric]:
    yield GaugeMetricFamily("p2pnet_ready", "1 once the node is in its swarm.", seen.ready)
    members = GaugeMetricFamily(
        "p2pnet_members", "Members of the swarm, as this node sees them.", labels=["state"]
    )
    for state in STATES:
        members.add_metric([state], sum(it["state"] == state for it in seen.members))
    yield members
    if round_trips := [it["round_trip_s"] for it in seen.others if it["round_trip_s"]]:
        yield GaugeMetricFamily(
            "p2pnet_member_round_trip_seconds",
            "The median of the round trips to the other live members.",
            median(round_trips),
        )
    events = CounterMetricFamily(
        "p2pnet_events", "Events of this node since its start; docs/events.md.", labels=["event"]
    )
    for name, count in sorted(seen.events.items()):
        events.add_metric([name], count)
    yield events


def _of_this_machine(seen: Seen) -> Iterator[Metric]:
    me = next((it for it in seen.members if it["peer_id"] == seen.peer_id), None)
    if me is None:
        return
    lent = me["capabilities"]
    about = {"peer_id": seen.peer_id, "version": __version__, "device": lent["device"]}
    yield InfoMetricFamily("p2pnet_node", "This node.", about)
    yield GaugeMetricFamily("p2pnet_vnodes", "VNodes that this node hosts.", me["vnodes"])
    yield GaugeMetricFamily("p2pnet_lent_cpus", "CPUs that this node lends.", lent["cpus"])
    yield GaugeMetricFamily(
        "p2pnet_lent_memory_bytes", "Memory that this node lends.", lent["memory_bytes"]
    )
    yield GaugeMetricFamily(
        "p2pnet_used_memory_bytes", "What VNodes use of it.", lent["memory_used_bytes"]
    )
    if lent["matmul_gflops"]:
        yield GaugeMetricFamily(
            "p2pnet_matmul_flops",
            "Its speed: floating-point operations a second in matrix products.",
            lent["matmul_gflops"] * 1e9,
        )
    if lent["reach"]:
        yield GaugeMetricFamily(
            "p2pnet_reached_directly",
            "1 if others can dial this node, 0 if relays lead to it.",
            lent["reach"] == "direct",
        )


def _of_networks(seen: Seen) -> Iterator[Metric]:
    """Those that this node orchestrates; so a swarm's nodes never count a network twice."""
    for name, what, key in (
        ("p2pnet_network_step", "The last decided step.", "step"),
        ("p2pnet_network_loss", "The mean loss of that step.", "loss"),
        ("p2pnet_network_accuracy_ratio", "The share of right answers in that step.", "accuracy"),
    ):
        family = GaugeMetricFamily(name, f"{what} Of networks orchestrated here.", labels=_NETWORK)
        for step in seen.decided:
            if step.get(key) is not None:
                family.add_metric([str(step[label]) for label in _NETWORK], step[key])
        yield family


def _of_hops(seen: Seen) -> Iterator[Metric]:
    sent = CounterMetricFamily(
        "p2pnet_hop_sent_bytes",
        "Tensors that VNodes here have sent to VNodes on other hosts.",
        labels=_NETWORK,
    )
    for network, size_bytes in seen.sent.items():
        sent.add_metric(network, size_bytes)
    yield sent


def _of_the_dht(seen: Seen) -> Iterator[Metric]:
    gauge, counter = GaugeMetricFamily, CounterMetricFamily
    for family, name, what, key in (
        (gauge, "peers", "Peers in the routing table.", "peers"),
        (gauge, "records", "Records that this node stores for others.", "records"),
        (gauge, "record_bytes", "Their size.", "record_bytes"),
        (gauge, "round_trip_seconds", "The smoothed time until peers answer.", "round_trip_s"),
        (counter, "records_refused", "Records that it refused to store.", "records_refused"),
        (counter, "requests_sent", "Requests to peers.", "requests_sent"),
        (counter, "requests_failed", "Requests that no peer answered.", "requests_failed"),
        (counter, "requests_answered", "Requests of peers.", "requests_answered"),
    ):
        value = seen.dht.get(key)
        if value is not None:
            yield family(f"p2pnet_dht_{name}", what, value)
