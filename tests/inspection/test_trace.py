"""The text output of events and traces: times, fields, filters, and the file for Perfetto."""

from __future__ import annotations

import asyncio
import importlib
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from memory_wire import keypair_of

from p2pnet.base.hlc import Timestamp
from p2pnet.base.keys import short
from p2pnet.cli import options
from p2pnet.cli.events import events, trace
from p2pnet.client.session import NetworkInfo
from p2pnet.errors import UnreachableError, UsageError
from p2pnet.inspection.node_events import fields_text, parse_event, since_of, time_of
from p2pnet.inspection.timeline import read_clock
from p2pnet.node.event_bus import EventBus
from p2pnet.v1 import control_pb2

NOW_MS = 1_764_000_000_000
ID = "ab" * 16
A, B = keypair_of("a").peer_id, keypair_of("b").peer_id


@pytest.mark.parametrize(
    ("text", "ms"), [("90s", 90_000), ("10m", 600_000), ("2h", 7_200_000), ("1d", 86_400_000)]
)
def test_since_accepts_a_duration(text: str, ms: int) -> None:
    assert since_of(text, NOW_MS) == str(Timestamp(NOW_MS - ms, 0))


def test_since_accepts_a_timestamp_or_nothing() -> None:
    at = str(Timestamp(NOW_MS, 7))
    assert (since_of(at, 0), since_of("", 0)) == (at, "")
    assert since_of("999999d", 1) == str(Timestamp(0, 0))


@pytest.mark.parametrize("text", ["yesterday", "10", "m", "-5m", "1.5h", "12:30", "5m "])
def test_invalid_since_is_reported(text: str) -> None:
    with pytest.raises(UsageError, match="is not a duration"):
        since_of(text, NOW_MS)


def test_fields_are_formatted_as_text() -> None:
    fields = {
        "network": "digits", "network_id": ID, "epoch": 2, "from_host": A, "reason": "",
        "vnodes": [f"fc{n}" for n in range(10)], "placement": {"fc1": B}, "text": "\x1b[2Jx\n",
    }  # fmt: skip
    assert fields_text(fields) == (
        f"digits, claim 2, from host {short(A)}, vnodes fc0 fc1 fc2 fc3 fc4 fc5 fc6 fc7 and 2 more"
        f", placement fc1 on {short(B)}, text  [2Jx "
    )
    assert fields_text({}) == ""


def test_out_of_range_time_does_not_crash() -> None:
    assert time_of(2**48 - 1)
    assert len(time_of(NOW_MS)) == len("2025-11-24 16:00:00.000")


class FakeSession:
    """A session whose node has an event bus, and one network."""

    def __init__(self) -> None:
        self.bus = EventBus()

    def __enter__(self) -> FakeSession:
        return self

    def __exit__(self, *error: object) -> None: ...

    @property
    def session(self) -> FakeSession:
        return self

    async def members(self) -> list[Any]:
        return []

    def run(self, coro: Any, timeout_s: float = 0.0) -> Any:
        return asyncio.run(coro)

    async def find(self, name: str) -> NetworkInfo:
        return NetworkInfo(ID, name, A, ("fc1",), 1, "")

    def newest(self, network: NetworkInfo) -> NetworkInfo:
        return network

    async def call(self, *request: object, timeout_s: float) -> None:
        raise UnreachableError("the orchestrator is offline")

    async def ask_node(self, request: control_pb2.TraceRequest) -> control_pb2.TraceReply:
        assert request.network_id == ID
        fake = [parse_event(kept.line, A) for kept in self.bus.kept(network=ID)]
        ahead = 5000
        fake += [
            read_clock(A, each.at, each.wall_ms + ahead, each.wall_ms, each.wall_ms)
            for each in fake
        ]
        return control_pb2.TraceReply(
            json=[json.dumps(each.to_json()) for each in fake], silent=[B]
        )

    @asynccontextmanager
    async def control_stream(
        self, request: control_pb2.EventsRequest, timeout_s: float
    ) -> AsyncIterator[AsyncIterator[control_pb2.EventReply]]:
        yield self._replies(request)

    async def _replies(
        self, request: control_pb2.EventsRequest
    ) -> AsyncIterator[control_pb2.EventReply]:
        """Yields the control socket's replies. A follower is disconnected after `following`."""
        for kept in self.bus.kept(request.since):
            yield control_pb2.EventReply(json=kept.line)
        if request.follow:
            yield control_pb2.EventReply(json=self.bus.marker("following"))


@pytest.fixture
def fake(monkeypatch: pytest.MonkeyPatch) -> FakeSession:
    session = FakeSession()
    command = importlib.import_module("p2pnet.cli.events")
    monkeypatch.setattr(command, "query", lambda data_dir: session)
    monkeypatch.setattr(options.CommonOptions, "connect", lambda common: session)
    bus = session.bus
    bus.emit("claimed", network="digits", network_id=ID, epoch=1, slot=1, reason="submitted")
    bus.emit("allocated", network="digits", network_id=ID, epoch=1, vnodes=["fc1"], peer=A)
    bus.emit("member_came", peer=B)
    return session


def ask(command: Any, *args: str) -> str:
    done = CliRunner().invoke(command, args, catch_exceptions=False)
    assert done.exit_code == 0, done.output
    return done.output


def test_each_event_is_one_line(fake: FakeSession) -> None:
    lines = ask(events).splitlines()
    assert [line[25:].split()[0] for line in lines] == ["claimed", "allocated", "member_came"]
    assert lines[0].endswith("digits, claim 1, slot 1, reason submitted")
    assert short(B) in lines[2]


def test_events_support_json_since_and_network_filters(fake: FakeSession) -> None:
    rows = [json.loads(line) for line in ask(events, "--json").splitlines()]
    assert [row["event"] for row in rows] == ["claimed", "allocated", "member_came"]
    assert list(rows[2]) == ["event", "at", "wall_ms", "peer"]
    for network in ("digits", ID):
        of_network = ask(events, "--json", "--network", network).splitlines()
        assert [json.loads(line) for line in of_network] == rows[:2]
    newer = ask(events, "--json", "--since", rows[1]["at"]).splitlines()
    assert [json.loads(line) for line in newer] == rows[2:]
    followed = ask(events, "--json", "--follow", "--network", "nobody").splitlines()
    assert [json.loads(line)["event"] for line in followed] == ["following"]
    assert ask(events, "--follow", "--network", "nobody") == ""


def test_trace_lists_events_and_silent_nodes(fake: FakeSession, tmp_path: Path) -> None:
    output = tmp_path / "trace.json"
    lines = ask(trace, "digits", "--output", str(output)).splitlines()
    assert lines[0].split()[:3] == ["0.000", short(A), "claimed"]
    assert lines[1].split()[1:3] == [short(A), "allocated"]
    assert lines[2] == f"The clock of {short(A)} is 5.0 s ahead of this node's."
    assert lines[3] == f"{B} did not answer: its events are missing."
    assert str(output) in lines[4]
    trace_json = json.loads(output.read_text())
    phases = [record["ph"] for record in trace_json["traceEvents"]]
    assert (phases.count("X"), phases.count("s"), phases.count("f")) == (2, 1, 1)


def test_a_trace_as_json(fake: FakeSession) -> None:
    shown = json.loads(ask(trace, "digits", "--json"))
    assert list(shown) == [
        "network_id", "name", "events", "silent", "clock_ahead_ms", "out_of_order",
    ]  # fmt: skip
    assert [(row["ms"] < 1000, row["node"], row["event"]) for row in shown["events"]] == [
        (True, A, "claimed"), (True, A, "allocated"),
    ]  # fmt: skip
    assert (shown["silent"], shown["clock_ahead_ms"]) == ([B], {A: 5000})


def test_empty_trace_is_reported(fake: FakeSession) -> None:
    fake.bus = EventBus()
    assert ask(trace, "digits").splitlines()[0] == "No peer has events of digits."
