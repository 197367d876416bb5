"""Events are timestamped, buffered and streamed, and survive restarts and a full disk."""

from __future__ import annotations

import asyncio
import json
import logging
import re
import threading
from contextlib import aclosing
from pathlib import Path
from typing import Any

import pytest

from p2pnet.base.clock import Causality
from p2pnet.base.hlc import AHEAD_MS_MAX, parse_timestamp
from p2pnet.errors import MalformedError
from p2pnet.node import event_bus
from p2pnet.node import event_bus as event_file
from p2pnet.node.event_bus import EVENT_BYTES_MAX, EventBus, EventFile, read_lines

pytestmark = pytest.mark.runs_on("asyncio")

NOW_MS = 1_764_000_000_000


def of(line: str) -> dict[str, Any]:
    """Parses an event and drops its timestamps."""
    event: dict[str, Any] = json.loads(line)
    parse_timestamp(event.pop("at"))
    assert event.pop("wall_ms") > 0
    return event


async def followed(bus: EventBus, count: int, since: str | None = None) -> list[dict[str, Any]]:
    """Waits for the next `count` events, not counting `following`."""
    found: list[dict[str, Any]] = []
    async with asyncio.timeout(5), aclosing(bus.follow(since)) as lines:  # type: ignore[type-var]
        async for line in lines:
            event = of(line)
            if event["event"] == "following":
                assert since is not None or not found
                continue
            found.append(event)
            if len(found) == count:
                break
    return found


async def settled() -> None:
    """Lets started tasks run until they first block."""
    for _ in range(5):
        await asyncio.sleep(0)


def names(bus: EventBus, since: str = "", network: str = "") -> list[str]:
    return [of(kept.line)["event"] for kept in bus.kept(since, network)]


async def test_every_follower_gets_every_event_in_order() -> None:
    bus = EventBus()
    bus.bind(asyncio.get_running_loop())
    following = [asyncio.ensure_future(followed(bus, 2)) for _ in range(3)]
    await settled()
    bus.emit("placed", network="digits", epoch=1)
    bus.emit("decided", step=1)
    expected = [
        {"event": "placed", "network": "digits", "epoch": 1},
        {"event": "decided", "step": 1},
    ]
    assert await asyncio.gather(*following) == [expected] * 3


async def test_another_thread_may_emit() -> None:
    bus = EventBus()
    bus.bind(asyncio.get_running_loop())
    following = asyncio.ensure_future(followed(bus, 1))
    await settled()
    thread = threading.Thread(target=bus.emit, args=("here",))
    thread.start()
    assert await following == [{"event": "here"}]
    thread.join()


def test_a_follower_gets_past_events_only_on_request() -> None:
    async def main() -> EventBus:
        bus = EventBus()
        bus.emit("before anybody named a loop")
        bus.bind(asyncio.get_running_loop())
        bus.emit("before anybody followed")
        from_now_on = asyncio.ensure_future(followed(bus, 1))
        from_the_start = asyncio.ensure_future(followed(bus, 3, since=""))
        first_at = json.loads(bus.kept()[0].line)["at"]
        from_the_first = asyncio.ensure_future(followed(bus, 2, since=first_at))
        await settled()
        bus.emit("now")
        everything = ["before anybody named a loop", "before anybody followed", "now"]
        assert [event["event"] for event in await from_now_on] == everything[2:]
        assert [event["event"] for event in await from_the_start] == everything
        assert [event["event"] for event in await from_the_first] == everything[1:]
        return bus

    bus = asyncio.run(main())
    bus.emit("after the loop is closed")
    assert names(bus)[-1] == "after the loop is closed"


async def test_events_during_catch_up_arrive_once() -> None:
    bus = EventBus()
    bus.bind(asyncio.get_running_loop())
    bus.emit("number", n=0)
    lines = bus.follow(since="")
    assert of(await anext(lines)) == {"event": "number", "n": 0}
    bus.emit("number", n=1)
    assert of(await anext(lines)) == {"event": "following"}
    bus.emit("number", n=2)
    assert [of(await anext(lines))["n"] for _ in range(2)] == [1, 2]


async def test_events_in_flight_reach_a_new_follower_once() -> None:
    bus = EventBus()
    bus.bind(asyncio.get_running_loop())
    early, late = bus.follow(), bus.follow(since="")
    assert of(await anext(early)) == {"event": "following"}
    bus.emit("number", n=1)  # the loop has not run since
    assert of(await anext(late)) == {"event": "number", "n": 1}
    assert of(await anext(late)) == {"event": "following"}
    bus.emit("number", n=2)
    for follower, expected in ((early, [1, 2]), (late, [2])):
        assert [of(await anext(follower))["n"] for _ in expected] == expected


async def test_a_slow_follower_misses_events_and_blocks_nobody(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(event_bus, "_WAITING_MAX", 3)

    bus = EventBus()
    bus.bind(asyncio.get_running_loop())
    slow = bus.follow()
    assert of(await anext(slow)) == {"event": "following"}
    first = asyncio.ensure_future(anext(slow))
    quick = asyncio.ensure_future(followed(bus, 10))
    await settled()
    for number in range(10):
        bus.emit("number", n=number)
        await settled()
    assert of(await first) == {"event": "number", "n": 0}
    rest = [of(await anext(slow))["n"] for _ in range(3)]
    assert rest == [1, 2, 3]
    assert [line["n"] for line in await quick] == list(range(10))
    bus.emit("number", n=99)
    assert of(await anext(slow))["n"] == 99


async def test_followers_are_limited_and_release_their_slots(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(event_bus, "FOLLOWERS_MAX", 2)

    bus = EventBus()
    bus.bind(asyncio.get_running_loop())
    following = [asyncio.ensure_future(followed(bus, 1)) for _ in range(2)]
    await settled()
    assert [line async for line in bus.follow()] == []  # one too many: it ends at once
    bus.emit("one")
    await asyncio.gather(*following)
    again = asyncio.ensure_future(followed(bus, 1))
    await settled()
    bus.emit("two")
    assert await again == [{"event": "two"}]


def test_events_are_kept_in_the_order_of_their_timestamps() -> None:
    bus = EventBus(causality=Causality(lambda: NOW_MS))  # a frozen clock
    for number in range(20):
        bus.emit("decided" if number % 2 else "placed", n=number)
    kept = bus.kept()
    assert [of(each.line)["n"] for each in kept] == list(range(20))
    assert [each.at for each in kept] == sorted({each.at for each in kept})
    since = str(kept[4].at)
    assert [of(each.line)["n"] for each in bus.kept(since)] == list(range(5, 20))
    with pytest.raises(MalformedError):
        bus.kept("yesterday")


def test_a_network_is_found_by_its_name_or_id() -> None:
    bus = EventBus()
    bus.emit("placed", network="digits", network_id="ab")
    bus.emit("placed", network="other", network_id="cd")
    bus.emit("member_came", peer="x")
    assert names(bus, network="digits") == names(bus, network="ab") == ["placed"]
    assert names(bus, network="nobody") == []
    assert len(names(bus)) == 3


def test_frequent_events_do_not_evict_rare_ones(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    bus = EventBus(tmp_path / "events.jsonl")
    bus.emit("claimed", epoch=1)
    for step in range(event_bus.EVENTS_KEPT_MAX + 1):
        bus.emit("decided", step=step)
    bus.emit("committed", step=20)
    bus.close()
    kept = names(bus)
    assert kept[0] == "claimed"
    assert kept[-1] == "committed"
    assert kept.count("decided") == event_bus.FREQUENT_KEPT_MAX
    on_disk = [of(line)["event"] for line in read_lines(tmp_path / "events.jsonl")]
    assert on_disk == ["claimed", "committed"]


def test_oversized_fields_are_replaced_by_their_lengths() -> None:
    bus = EventBus()
    placement = {f"vnode{n}": "12D3KooW" for n in range(2000)}
    bus.emit("placed", network="big", placement=placement, reason="x" * EVENT_BYTES_MAX)
    line = bus.kept()[0].line
    assert len(line) < EVENT_BYTES_MAX
    event = of(line)
    assert event.pop("reason") == "x" * 1000
    assert event == {"event": "placed", "network": "big", "omitted": {"placement": 2000}}


def test_events_and_the_clock_survive_a_restart(tmp_path: Path) -> None:
    path = tmp_path / "events.jsonl"
    before = EventBus(path, Causality(lambda: NOW_MS))
    before.emit("placed", network="digits", epoch=1)
    before.emit("committed", step=20)
    before.close()
    with path.open("a") as file:
        file.write('{"event": "half a li')  # as after a power cut
    an_hour_back = Causality(lambda: NOW_MS - 3_600_000)
    after = EventBus(path, an_hour_back)
    assert names(after) == ["placed", "committed"]
    after.emit("came back")
    after.close()
    again = EventBus(path, an_hour_back)
    again.close()
    assert names(again) == ["placed", "committed", "came back"]
    assert [kept.at for kept in again.kept()] == sorted(kept.at for kept in again.kept())
    assert names(again, network="digits") == ["placed"]


def test_a_stored_timestamp_in_the_far_future_does_not_advance_the_clock(tmp_path: Path) -> None:
    path = tmp_path / "events.jsonl"
    wrong = EventBus(path, Causality(lambda: NOW_MS + AHEAD_MS_MAX + 1000))
    wrong.emit("once upon a time")
    wrong.close()
    right = EventBus(path, Causality(lambda: NOW_MS))
    right.emit("now")
    right.close()
    assert names(right) == ["clock_went_back", "now", "once upon a time"]
    assert right.causality.stamp()[0].wall_ms == NOW_MS


@pytest.mark.parametrize(
    "line", ["", "[]", "7", "{}", '{"at": 7}', '{"at": "x"}', "[" * 100_000, "\x00\xff"]
)
def test_invalid_lines_in_the_file_are_skipped(tmp_path: Path, line: str) -> None:
    path = tmp_path / "events.jsonl"
    path.write_text(line + "\n")
    bus = EventBus(path)
    bus.emit("here")
    bus.close()
    assert names(bus) == ["here"]


def test_the_file_is_bounded_and_keeps_the_latest(tmp_path: Path) -> None:
    path = tmp_path / "events.jsonl"
    file = EventFile(path, bytes_max=1000)
    for number in range(100):
        file.append(json.dumps({"n": number, "text": "x" * 50}))
    file.close()
    sizes = [each.stat().st_size for each in tmp_path.iterdir()]
    assert len(sizes) == 2
    assert max(sizes) <= 1000
    numbers = [json.loads(line)["n"] for line in read_lines(path)]
    assert numbers == list(range(numbers[0], 100))
    assert len(numbers) > 13  # of 13 bytes and 50


def test_a_line_larger_than_the_file_does_not_stop_the_writer(tmp_path: Path) -> None:
    path = tmp_path / "events.jsonl"
    file = EventFile(path, bytes_max=100)
    file.append("x" * 200)
    file.append('{"n": 1}')
    file.close()
    assert '{"n": 1}' in read_lines(path)


def test_a_full_disk_loses_only_the_file_and_is_logged_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    full = [True]
    write = EventFile._write

    def write_or_fail(self: EventFile, line: str, torn: bool) -> bool:
        if full[0]:
            raise OSError(28, "No space left on device")
        return write(self, line, torn)

    monkeypatch.setattr(event_file.EventFile, "_write", write_or_fail)
    path = tmp_path / "events.jsonl"
    with caplog.at_level(logging.WARNING):
        bus = EventBus(path)
        for number in range(5):
            bus.emit("number", n=number)
        bus.close()
    assert len(names(bus)) == 5
    assert [record.message.count("No space left on device") for record in caplog.records] == [1]
    full[0] = False
    bus = EventBus(path)
    bus.emit("room again")
    bus.close()
    assert [of(line)["event"] for line in read_lines(path)] == ["room again"]


def test_a_deleted_data_dir_is_tolerated(tmp_path: Path) -> None:
    bus = EventBus(tmp_path / "nowhere" / "events.jsonl")
    bus.emit("here")
    bus.close()
    bus.emit("after it was closed")
    assert names(bus) == ["here", "after it was closed"]


def test_every_event_is_documented() -> None:
    root = Path(event_bus.__file__).parents[2]
    code = "".join(
        file.read_text()
        for file in sorted((root / "p2pnet").rglob("*.py"))
        if "v1" not in file.parts
    )
    emitted = dict.fromkeys(re.findall(r'(?:[._]emit|\.note)\(\s*"(\w+)"', code))
    assert len(emitted) > 15
    docs = (root / "docs/reference/events.md").read_text()
    assert [name for name in emitted if f"`{name}`" not in docs] == []


def test_figures_have_event_counts_and_each_networks_last_step() -> None:
    bus = EventBus()
    for network_id in ("a", "b", "a"):
        bus.emit("decided", network_id=network_id, step=bus.figures()[0].get("decided", 0))
    counts, decided = bus.figures()
    assert counts == {"decided": 3}
    assert [(json.loads(line)["network_id"], json.loads(line)["step"]) for line in decided] == [
        ("b", 1), ("a", 2),
    ]  # fmt: skip
    bus.emit("over", network_id="a")
    bus.emit("closed", network_id="b")
    assert bus.figures() == ({"decided": 3, "over": 1, "closed": 1}, [])
