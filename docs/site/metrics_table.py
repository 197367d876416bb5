"""Lists a node's metrics: the directive `metrics`."""

from __future__ import annotations

import json
from typing import Any

from docutils import nodes
from prometheus_client.parser import text_string_to_metric_families
from sphinx.application import Sphinx
from sphinx.util.docutils import SphinxDirective

from p2pnet.dashboard.metrics import Sample, write
from p2pnet.v1.control_pb2 import FiguresReply, Traffic

CAPABILITIES = ("cpus", "memory_bytes", "memory_used_bytes", "matmul_gflops", "disk_bytes")
DHT = ("peers", "records", "record_bytes", "round_trip_s", "records_refused")
REQUESTS = ("requests_sent", "requests_failed", "requests_answered")
NETWORK = {"network": "n", "network_id": "i", "step": 1, "loss": 1.0, "accuracy": 1.0}


def sample_metrics() -> str:
    """The metrics page of a node for which every metric has a value."""
    capabilities = {**dict.fromkeys(CAPABILITIES, 1), "device": "cpu", "reach": "direct"}
    members: list[dict[str, Any]] = [
        {
            "peer_id": peer_id,
            "state": "alive",
            "round_trip_s": 1.0,
            "vnodes": 1,
            "capabilities": capabilities,
        }
        for peer_id in ("me", "other")
    ]
    dht = dict.fromkeys((*DHT, *REQUESTS), 1.0)
    by_kind = {"grpc": 1}
    traffic = Traffic(month_limit_bytes=1, sent_by_kind=by_kind, received_by_kind=by_kind)
    figures = FiguresReply(
        dht=dht, events={"decided": 1}, decided=[json.dumps(NETWORK)], traffic=traffic
    )
    figures.sent.add(network="n", network_id="i", size_bytes=1)
    figures.today["kept_bytes"] = 1
    return write(Sample("me", 1, members, figures, 1, 1, 1, 1.0), "")[0].decode()


class Metrics(SphinxDirective):
    """A definition for each metric."""

    def run(self) -> list[nodes.Node]:
        listed = nodes.definition_list()
        for family in text_string_to_metric_families(sample_metrics()):
            first = family.samples[0]
            labels = f", by {' and '.join(first.labels)}" if first.labels else ""
            listed += nodes.definition_list_item(
                "",
                nodes.term("", "", nodes.literal(text=first.name)),
                nodes.definition(
                    "", nodes.paragraph(text=f"{family.documentation} A {family.type}{labels}.")
                ),
            )
        return [listed]


def setup(app: Sphinx) -> dict[str, bool]:
    app.add_directive("metrics", Metrics)
    return {"parallel_read_safe": True}
