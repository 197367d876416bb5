"""The JSON of a network's status: its VNodes' replicas, and its training settings."""

from __future__ import annotations

import pytest
from small_network import small_graph

from p2pnet.errors import MalformedError
from p2pnet.inspection.network_json import status_json
from p2pnet.v1 import orchestrator_pb2, pnode_pb2


def reply(graph: bytes) -> orchestrator_pb2.StatusReply:
    """fc1 has its primary on a, and a replica at another step on b."""
    return orchestrator_pb2.StatusReply(
        name="small",
        committed_step=2,
        graph=graph,
        vnodes=[
            pnode_pb2.HostedVNode(vnode="fc1", step=4, instantiated=True),
            pnode_pb2.HostedVNode(vnode="fc1", step=3, instantiated=True, standby=True),
        ],
        locations=[
            pnode_pb2.Location(vnode="fc1", host="a", term=2),
            pnode_pb2.Location(vnode="fc1", host="b", term=2, standby=True),
            pnode_pb2.Location(vnode="act", host="b", term=2),
        ],
    )


def test_replica_is_not_listed_as_a_vnode() -> None:
    shown = status_json(reply(small_graph(replicas=2).to_json()))
    assert shown["replicas"] == 2
    first, second = shown["vnodes"]
    assert (first["vnode"], first["peer_id"], first["standbys"]) == ("fc1", "a", ["b"])
    assert (first["step"], first["instantiated"]) == (4, True)
    assert (second["vnode"], second["standbys"], second["step"]) == ("act", [], 2), "as it begins"


def test_shards_are_listed_by_replica() -> None:
    output = reply(small_graph(replicas=2, lanes=3).to_json())
    output.locations[0].shards.extend([0, 1])
    output.locations[1].shards.append(2)
    shown = status_json(output)
    assert shown["lanes"] == 3
    assert [row["lanes"] for row in shown["vnodes"]] == [{"a": [0, 1], "b": [2]}, {}]


def test_training_settings_are_listed() -> None:
    graph = small_graph(micro_batches=3, staleness=2, clip_norm=0.5)
    shown = status_json(reply(graph.to_json()))
    keys = ("learning", "micro_batches", "staleness", "clip_norm", "replicas")
    assert [shown[key] for key in keys] == ["chain", 3, 2, 0.5, 1]


def test_status_without_a_graph_is_malformed() -> None:
    with pytest.raises(MalformedError):
        status_json(reply(b"{}"))
