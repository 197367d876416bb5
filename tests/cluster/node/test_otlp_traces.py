"""The spans of a step or an inference, from several hosts and a client, form one trace."""

from __future__ import annotations

import socket
import threading
from collections import defaultdict
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import numpy as np
import pytest
from digits import DIGITS, memory_for
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.proto.trace.v1.trace_pb2 import Span
from swarm import START_S, STOP_S, Swarm, until


class Collector:
    """Receives OTLP over HTTP, like OpenTelemetry's collector."""

    def __init__(self) -> None:
        self.traces: dict[bytes, list[tuple[str, Span]]] = defaultdict(list)
        """Spans by trace, each with its peer; "" is a client."""
        traces = self.traces

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                assert self.path == "/v1/traces"
                data = self.rfile.read(int(self.headers["Content-Length"]))
                for spans in ExportTraceServiceRequest.FromString(data).resource_spans:
                    about = {
                        attribute.key: attribute.value.string_value
                        for attribute in spans.resource.attributes
                    }
                    assert about["service.name"] == "p2pnet"
                    who = about.get("service.instance.id", "")
                    peer = who if who.startswith("12D3KooW") else ""
                    for scope in spans.scope_spans:
                        for span in scope.spans:
                            traces[span.trace_id].append((peer, span))
                self.send_response(200)
                self.end_headers()

            def log_message(self, *args: object) -> None:
                pass

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self._server.server_port}"
        self._thread = threading.Thread(target=self._server.serve_forever)
        self._thread.start()

    def close(self) -> None:
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()

    def whole(self, first: str, peers: int) -> list[tuple[str, Span]]:
        """Waits for a trace whose root span is `first`, with spans from `peers` peers."""

        def found() -> list[tuple[str, Span]]:
            for spans in list(self.traces.values()):
                roots = [span for peer, span in spans if not span.parent_span_id]
                if [root.name for root in roots] == [first] and len(
                    {peer for peer, _ in spans}
                ) > peers:
                    return spans
            return []

        return list(until(found, START_S, f"a trace of a {first} on {peers} hosts"))


@pytest.fixture
def collector() -> Iterator[Collector]:
    collector = Collector()
    yield collector
    collector.close()


def check_tree(spans: list[tuple[str, Span]]) -> set[str]:
    """Asserts that each span's parent is the root, or for a hop its host's compute span."""
    by_id = {span.span_id: (peer, span) for peer, span in spans}
    assert len(by_id) == len(spans)
    [root] = [span for _, span in spans if not span.parent_span_id]
    for peer, span in spans:
        assert span.end_time_unix_nano >= span.start_time_unix_nano
        if span is root:
            continue
        above, parent = by_id[span.parent_span_id]
        if span.name.startswith("hop ") and peer:
            assert above == peer
            assert parent.name.split()[0] in ("forward", "backward")
        else:
            assert parent is root
    return {span.name.split()[0] for _, span in spans}


@pytest.mark.more
def test_one_trace_shows_a_step_on_all_its_hosts(tmp_path: Path, collector: Collector) -> None:
    with Swarm(tmp_path) as swarm:
        nodes = swarm.grow(3, "--traces", collector.url, *memory_for(3))
        nodes[0].client.submit(DIGITS)
        traced = ("--traces", collector.url)
        done = swarm.cli(
            "train", "digits", "--data", "digits:train[:640]", "--json", *traced, node=nodes[0]
        )
        assert (done.rc, done.err) == (0, "")
        hosts = {row["peer_id"] for row in nodes[0].client.network("digits").locate()}
        assert len(hosts) > 1
        trace = collector.whole("step", len(hosts))
        names = until(
            lambda: (found := check_tree(list(trace))) >= {"update", "backward"} and found,
            START_S,
            "the step is applied",
        )
        assert names == {"step", "forward", "backward", "update", "hop"}
        assert {peer for peer, _ in trace} == {"", *hosts}

        np.save(tmp_path / "x.npy", np.zeros((1, 64), np.float32))
        files = ("--input", str(tmp_path / "x.npy"), "--output", str(tmp_path / "y.npy"))
        assert swarm.cli("infer", "digits", *files, *traced, node=nodes[0]).rc == 0
        assert check_tree(collector.whole("answer", len(hosts))) == {"answer", "forward", "hop"}
        assert [node.process.err for node in nodes] == ["", "", ""]


@pytest.mark.more
def test_unresponsive_collector_blocks_nothing(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent, Swarm(tmp_path) as swarm:
        traced = ("--traces", f"http://127.0.0.1:{silent.getsockname()[1]}")
        node = swarm.join(*traced)
        node.client.submit(DIGITS)
        done = swarm.cli(
            "train", "digits", "--data", "digits:train[:640]", "--json", *traced, node=node
        )
        assert done.rc == 0
        until(lambda: node.process.err, START_S, "it says so")
        node.process.popen.send_signal(2)
        assert node.process.wait(STOP_S) == 0
        assert node.process.err.count("cannot reach a trace collector at http://127.0.0.1:") == 1
        assert "opentelemetry" not in node.process.err
