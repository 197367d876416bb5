"""The metrics are valid for Prometheus, and follow its naming conventions."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest
from prometheus_client.metrics_core import Metric
from prometheus_client.parser import text_string_to_metric_families

from p2pnet.dashboard.metrics import Sample, write
from p2pnet.v1.control_pb2 import FiguresReply, SentFigure, Traffic

DOCS = Path(__file__).parents[2] / "docs"
UNITS = ("_bytes", "_seconds", "_ratio", "_total", "_info")


def member(peer_id: str, **more: Any) -> dict[str, Any]:
    """The part of a `p2pnet members --json` row that the metrics need."""
    capabilities = {
        "device": "cpu", "cpus": 2.0, "memory_bytes": 4096, "memory_used_bytes": 1024,
        "matmul_gflops": 30.0, "reach": "direct", "disk_bytes": 900,
    }  # fmt: skip
    row = {"peer_id": peer_id, "state": "alive", "round_trip_s": None, "vnodes": 3}
    return {**row, "capabilities": capabilities, **more}


SEEN = Sample(
    "me",
    1,
    [
        member("me"),
        member("a", round_trip_s=0.01),
        member("b", round_trip_s=0.03),
        member("c", state="failed", round_trip_s=9.0),
    ],
    FiguresReply(
        dht={
            "peers": 3, "records": 2, "record_bytes": 99, "round_trip_s": 0.02,
            "records_refused": 0, "requests_sent": 5, "requests_failed": 1, "requests_answered": 4,
        },
        today={"kept_bytes": 600},
        events={"decided": 7, "member_came": 3},
        decided=map(json.dumps, [
            {"network": 'di"gits\n', "network_id": "ab", "step": 7, "loss": 0.5, "accuracy": 0.75},
            {"network": "bare", "network_id": "cd", "step": 2},
        ]),
        sent=[SentFigure(network="bare", network_id="cd", size_bytes=4096)],
        traffic=Traffic(
            sent_by_kind={"grpc": 7}, received_by_kind={"relayed": 8}, month_bytes=15,
            month_limit_bytes=99,
        ),
    ),
    free_disk_bytes=500, open_proposals=0, release_number=2, release_age_s=60.0,
)  # fmt: skip


def families(seen: Sample) -> dict[str, Metric]:
    """Returns the parsed metric families, by name."""
    text, kind = write(seen, "")
    assert kind.startswith("text/plain; version=0.0.4")
    return {family.name: family for family in text_string_to_metric_families(text.decode())}


def values(family: Metric) -> dict[tuple[str, ...], float]:
    """Returns a family's values, keyed by their label values."""
    return {tuple(sample.labels.values()): sample.value for sample in family.samples}


def test_metrics_have_the_nodes_values() -> None:
    found = families(SEEN)
    assert values(found["p2pnet_ready"]) == {(): 1}
    assert values(found["p2pnet_members"]) == {
        ("alive",): 3, ("suspect",): 0, ("failed",): 1, ("left",): 0,
    }  # fmt: skip
    assert values(found["p2pnet_member_round_trip_seconds"]) == {(): 0.02}
    assert values(found["p2pnet_events"]) == {("decided",): 7, ("member_came",): 3}
    assert values(found["p2pnet_network_loss"]) == {('di"gits\n', "ab"): 0.5}
    assert values(found["p2pnet_network_step"]) == {('di"gits\n', "ab"): 7, ("bare", "cd"): 2}
    assert values(found["p2pnet_matmul_flops"]) == {(): 30e9}
    assert values(found["p2pnet_hop_sent_bytes"]) == {("bare", "cd"): 4096}
    assert values(found["p2pnet_sent_bytes"]) == {("grpc",): 7}
    assert values(found["p2pnet_received_bytes"]) == {("relayed",): 8}
    for name, value in (("lent", 900), ("used", 600), ("free", 500)):
        assert values(found[f"p2pnet_{name}_disk_bytes"]) == {(): value}
    assert values(found["p2pnet_open_proposals"]) == {(): 0}
    assert values(found["p2pnet_release_age_seconds"]) == {(): 60}
    assert values(found["p2pnet_month_traffic_bytes"]) == {(): 15}
    assert values(found["p2pnet_month_traffic_limit_bytes"]) == {(): 99}


@pytest.mark.parametrize(("wanted", "ready"), [(1, False), (0, True)])
def test_a_lone_node_is_ready_only_if_it_started_the_swarm(wanted: int, ready: bool) -> None:
    assert Sample("me", wanted, [member("me")], FiguresReply()).ready is ready


def names() -> dict[str, Metric]:
    """Returns all metrics under their query names, in which counters end in _total."""
    return {family.samples[0].name: family for family in families(SEEN).values()}


def test_names_follow_the_conventions() -> None:
    for name, family in names().items():
        assert re.fullmatch(r"p2pnet_[a-z_]+", name)
        assert family.documentation.endswith(".")
        assert (family.type == "counter") == name.endswith("_total")
        if re.search(r"memory|size|time|round_trip|cpu_", name):
            assert name.endswith(UNITS), name


def test_the_grafana_dashboard_uses_only_existing_metrics() -> None:
    board = json.loads((DOCS / "grafana.json").read_text())
    queries = [target["expr"] for panel in board["panels"] for target in panel["targets"]]
    asked = {name for query in queries for name in re.findall(r"p2pnet_\w+", query)}
    assert len(asked) > 10
    assert asked <= set(names())
    # A fixed window would be empty with a longer scrape interval.
    windows = {window for query in queries for window in re.findall(r"rate\(.*?\[(.*?)\]", query)}
    assert windows == {"$__rate_interval"}


def test_without_names_networks_keep_their_series() -> None:
    assert b"bare" not in (text := write(SEEN.without_names(), "")[0])
    assert b"gits" not in text
    steps = families(SEEN.without_names())["p2pnet_network_step"]
    assert values(steps) == {("ab", "ab"): 7, ("cd", "cd"): 2}
    assert ("bare", "cd") in values(families(SEEN)["p2pnet_network_step"])
