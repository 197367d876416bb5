"""Real nodes count their traffic, and `--monthly-traffic` holds after kill -9."""

from pathlib import Path

import pytest
from cluster.swarm import START_S, Node, Swarm, until

from p2pnet.v1.control_pb2 import FiguresReply, FiguresRequest

LIMIT_BYTES = 100_000  # less than the first bandwidth probes


def figures(node: Node) -> FiguresReply:
    return node.client.run(node.client.session.ask_node(FiguresRequest()))


@pytest.mark.more
def test_a_node_pauses_at_its_limit_and_still_after_a_crash(tmp_path: Path) -> None:
    with Swarm(tmp_path) as swarm:
        (other,) = swarm.grow(1)
        node = swarm.join("--bootstrap", other.link, "--monthly-traffic", "100KB")
        why = node.process.next_event("paused")["reason"]
        assert "monthly traffic limit of 97.7 KiB, until 20" in why
        traffic = figures(node).traffic
        assert traffic.month_bytes >= traffic.month_limit_bytes == LIMIT_BYTES
        for by_kind in (traffic.sent_by_kind, traffic.received_by_kind):
            assert min(by_kind["libp2p"], by_kind["grpc"]) > 0
        node.kill()
        node.process.wait()
        other.leave()

        again = swarm.join(data_dir=node.data_dir)
        until(lambda: figures(again).paused == why, START_S, "it is paused again")
        assert figures(again).traffic.sent_by_kind["grpc"] == 0
