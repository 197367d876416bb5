"""A node's Prometheus metrics.

Names and units follow https://prometheus.io/docs/practices/naming/.
"""

from __future__ import annotations

import asyncio
import json
import shutil
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from statistics import median
from typing import Any

from prometheus_client import CollectorRegistry, ProcessCollector
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, InfoMetricFamily
from prometheus_client.exposition import choose_encoder
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from p2pnet import __version__
from p2pnet.base.clock import wall_ms
from p2pnet.client.session import Session
from p2pnet.community.charters import charters, open_proposals
from p2pnet.errors import P2PNetError
from p2pnet.inspection.describe import member_json
from p2pnet.records.release_numbers import numbered
from p2pnet.v1 import control_pb2 as pb

STATES = ("alive", "suspect", "failed", "left")
_NETWORK = ("network", "network_id")
_SHORT_ID_CHARS = 8
CHARTER_S = 5.0  # half of Prometheus's default timeout


@dataclass(frozen=True, slots=True)
class Sample:
    """One sample of a node's state. What is None is unknown, or does not apply.

    Attributes:
        members: the rows of `p2pnet members --json`.
        release_number, release_age_s: of its community's current release.
    """

    peer_id: str
    bootstrap_peers: int
    members: Sequence[Mapping[str, Any]]
    figures: pb.FiguresReply
    free_disk_bytes: int | None = None
    open_proposals: int | None = None
    release_number: int | None = None
    release_age_s: float | None = None

    @property
    def others(self) -> list[Mapping[str, Any]]:
        """The other live members."""
        alive = (member for member in self.members if member["state"] == "alive")
        return [member for member in alive if member["peer_id"] != self.peer_id]

    @property
    def ready(self) -> bool:
        """Whether the node has joined its swarm, or has started a new one."""
        return bool(self.others) or not self.bootstrap_peers

    def without_names(self) -> Sample:
        """The sample with the start of each network's id in place of its name.

        No metric has the name of a member or a community.
        """
        figures = pb.FiguresReply()
        figures.CopyFrom(self.figures)
        for row in figures.sent:
            row.network = row.network_id[:_SHORT_ID_CHARS]
        figures.decided[:] = [
            json.dumps(step | {"network": step["network_id"][:_SHORT_ID_CHARS]})
            for step in map(json.loads, self.figures.decided)
        ]
        return replace(self, figures=figures)


async def sample_node(session: Session) -> Sample:
    """Queries the local node; raises UsageError if it does not answer."""
    info = await session.ask_node(pb.InfoRequest())
    members = await session.ask_node(pb.MembersRequest())
    figures = await session.ask_node(pb.FiguresRequest())
    return Sample(info.peer_id, info.peers_wanted, list(map(member_json, members.members)), figures)


async def sample_all(session: Session) -> Sample:
    """Like `sample_node`, with the figures that need the disk or peers, as far as those answer."""
    sample, info = await sample_node(session), await session.info()
    with suppress(OSError):
        usage = await asyncio.to_thread(shutil.disk_usage, info.data_dir)
        sample = replace(sample, free_disk_bytes=usage.free)
    if not info.community:
        return sample
    with suppress(P2PNetError, TimeoutError):
        async with asyncio.timeout(CHARTER_S):
            state = await charters.find_charter(session, info.community)
            sample = replace(sample, open_proposals=len(open_proposals.undecided(state, wall_ms())))
            releases = numbered(await charters.versions_of(session, state))
        if current := next((each for each in releases if each.is_current), None):
            age_s = max(0, wall_ms() - current.decision.version) / 1000
            sample = replace(sample, release_number=current.number, release_age_s=age_s)
    return sample


def write(sample: Sample, accept: str, *, in_node: bool = True) -> tuple[bytes, str]:
    """Returns all metrics and their content type, in the newest format that the scraper accepts.

    Args:
        in_node: whether this process is the node; only then are process metrics included.
    """
    registry = CollectorRegistry()
    registry.register(_Families(sample))
    if in_node:
        ProcessCollector(namespace="p2pnet", registry=registry)
    encode, content_type = choose_encoder(accept)
    return encode(registry), content_type


class _Families(Collector):
    def __init__(self, sample: Sample) -> None:
        self._sample = sample

    def collect(self) -> Iterator[Metric]:
        for part in (
            _swarm_metrics,
            _community_metrics,
            _machine_metrics,
            _traffic_metrics,
            _network_metrics,
            _dht_metrics,
        ):
            yield from part(self._sample)


def _swarm_metrics(sample: Sample) -> Iterator[Metric]:
    yield GaugeMetricFamily("p2pnet_ready", "1 once the node has joined.", sample.ready)
    members = GaugeMetricFamily(
        "p2pnet_members", "Members of the swarm, as this node sees them.", labels=["state"]
    )
    for state in STATES:
        members.add_metric([state], sum(member["state"] == state for member in sample.members))
    yield members
    if round_trips := [row["round_trip_s"] for row in sample.others if row["round_trip_s"]]:
        what = "Median round-trip time to the other live members."
        yield GaugeMetricFamily("p2pnet_member_round_trip_seconds", what, median(round_trips))
    events = CounterMetricFamily(
        "p2pnet_events", "Events of this node since its start, by type.", labels=["event"]
    )
    for name, count in sorted(sample.figures.events.items()):
        events.add_metric([name], count)
    yield events


def _community_metrics(sample: Sample) -> Iterator[Metric]:
    for name, what, value in (
        ("open_proposals", "The community's proposals to decide.", sample.open_proposals),
        ("release_number", "The number of its current release.", sample.release_number),
        ("release_age_seconds", "Time since that was first proposed.", sample.release_age_s),
    ):
        if value is not None:
            yield GaugeMetricFamily(f"p2pnet_{name}", what, value)


def _machine_metrics(sample: Sample) -> Iterator[Metric]:
    me = next((member for member in sample.members if member["peer_id"] == sample.peer_id), None)
    if me is None:
        return
    capabilities = me["capabilities"]
    about = {"peer_id": sample.peer_id, "version": __version__, "device": capabilities["device"]}
    yield InfoMetricFamily("p2pnet_node", "This node.", about)
    flops = capabilities["matmul_gflops"] * 1e9 or None
    is_direct = capabilities["reach"] == "direct" if capabilities["reach"] else None
    stored_bytes = sample.figures.today.get("kept_bytes")
    for name, what, value in (
        ("vnodes", "VNodes that this node hosts.", me["vnodes"]),
        ("lent_cpus", "CPUs contributed.", capabilities["cpus"]),
        ("lent_memory_bytes", "Memory contributed.", capabilities["memory_bytes"]),
        ("used_memory_bytes", "Memory used by VNodes.", capabilities["memory_used_bytes"]),
        ("lent_disk_bytes", "Room for weights and data, used or not.", capabilities["disk_bytes"]),
        ("used_disk_bytes", "Size of the stored weights and data.", stored_bytes),
        ("free_disk_bytes", "Free space on the data directory's disk.", sample.free_disk_bytes),
        ("matmul_flops", "Matrix multiplication speed in FLOP/s.", flops),
        ("reached_directly", "1 if peers can dial this node, 0 if it is relayed.", is_direct),
    ):
        if value is not None:  # unknown until measured
            yield GaugeMetricFamily(f"p2pnet_{name}", what, value)


def _traffic_metrics(sample: Sample) -> Iterator[Metric]:
    traffic = sample.figures.traffic
    for verb, by_kind in (("sent", traffic.sent_by_kind), ("received", traffic.received_by_kind)):
        what = f"Bytes that this node has {verb}: libp2p, grpc, or relayed for others."
        family = CounterMetricFamily(f"p2pnet_{verb}_bytes", what, labels=["kind"])
        for kind, size_bytes in sorted(by_kind.items()):
            family.add_metric([kind], size_bytes)
        yield family
    what = "Bytes sent and received in this calendar month."
    yield GaugeMetricFamily("p2pnet_month_traffic_bytes", what, traffic.month_bytes)
    if limit_bytes := traffic.month_limit_bytes:
        what = "The limit of --monthly-traffic."
        yield GaugeMetricFamily("p2pnet_month_traffic_limit_bytes", what, limit_bytes)


def _network_metrics(sample: Sample) -> Iterator[Metric]:
    """Only a network's orchestrator reports its progress, so that it is never reported twice."""
    decided = [json.loads(line) for line in sample.figures.decided]
    for name, what, key in (
        ("p2pnet_network_step", "The last decided step.", "step"),
        ("p2pnet_network_loss", "The mean loss of the last step.", "loss"),
        ("p2pnet_network_accuracy_ratio", "The accuracy in the last step.", "accuracy"),
    ):
        family = GaugeMetricFamily(name, f"{what} For networks orchestrated here.", labels=_NETWORK)
        for step in decided:
            if step.get(key) is not None:
                family.add_metric([str(step[label]) for label in _NETWORK], step[key])
        yield family
    sent = CounterMetricFamily(
        "p2pnet_hop_sent_bytes",
        "Bytes of tensors sent from VNodes here to other hosts.",
        labels=_NETWORK,
    )
    for row in sample.figures.sent:
        sent.add_metric([row.network, row.network_id], row.size_bytes)
    yield sent


def _dht_metrics(sample: Sample) -> Iterator[Metric]:
    gauge, counter = GaugeMetricFamily, CounterMetricFamily
    for family, name, what, key in (
        (gauge, "peers", "Peers in the routing table.", "peers"),
        (gauge, "records", "Records that this node stores for others.", "records"),
        (gauge, "record_bytes", "Size of the stored records.", "record_bytes"),
        (gauge, "round_trip_seconds", "Smoothed round-trip time of requests.", "round_trip_s"),
        (counter, "records_refused", "Records rejected by this node.", "records_refused"),
        (counter, "requests_sent", "Requests to peers.", "requests_sent"),
        (counter, "requests_failed", "Requests that no peer answered.", "requests_failed"),
        (counter, "requests_answered", "Requests from peers.", "requests_answered"),
    ):
        value = sample.figures.dht.get(key)
        if value is not None:
            yield family(f"p2pnet_dht_{name}", what, value)
