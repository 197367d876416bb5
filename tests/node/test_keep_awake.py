"""A machine on mains power stays awake while its swarm needs it, and no longer."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from p2pnet.base.units import parse_hours
from p2pnet.node import keep_awake
from p2pnet.node.event_bus import EventBus
from p2pnet.node.keep_awake import AWAKE_AFTER_WORK_S, KeepAwake
from p2pnet.node.node_config import NodeConfig


class Machine:
    """A node with one role, as far as `KeepAwake` sees it."""

    def __init__(self, *, trusted: tuple[str, ...] = (), **config: Any) -> None:
        self.computed_s, self.download, self.is_paused = 0.0, "", False
        self.events = EventBus()
        node = SimpleNamespace(
            config=NodeConfig(Path(), **{"dedicated": False, **config}),
            keypair=SimpleNamespace(peer_id="me"),
            policy=lambda: SimpleNamespace(trusted=trusted),
            events=self.events,
        )
        role = SimpleNamespace(
            totals=lambda: {"computed_s": self.computed_s}, downloading=lambda: self.download
        )
        self.awake = KeepAwake(node, [role], lambda: self.is_paused)


@pytest.mark.parametrize("work", ["computing", "downloading", "orchestrating"])
def test_a_volunteer_is_needed_until_a_while_after_its_work(work: str) -> None:
    machine = Machine()
    machine.events.emit("member_came")
    assert not machine.awake.is_needed(0)
    if work == "computing":
        machine.computed_s = 1.0
    elif work == "downloading":
        machine.download = "1 MiB have arrived"
    else:
        machine.events.emit("round_begun")
    assert machine.awake.is_needed(10)
    machine.download = ""
    assert machine.awake.is_needed(9 + AWAKE_AFTER_WORK_S)
    assert not machine.awake.is_needed(10 + AWAKE_AFTER_WORK_S)


@pytest.mark.parametrize(
    ("settings", "while_paused"),
    [
        ({"dedicated": True}, False),
        ({"hours": parse_hours("22:00-07:00")}, False),
        ({"trusted": ("me",)}, True),
    ],
)
def test_some_machines_are_needed_without_work(
    settings: dict[str, Any], while_paused: bool
) -> None:
    machine = Machine(**settings)
    assert machine.awake.is_needed(0)
    machine.is_paused = True
    assert machine.awake.is_needed(1) == while_paused


def test_the_owner_can_allow_sleep(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pnet.node.node_config.can_prevent_sleep", lambda: True)
    assert NodeConfig(Path(), allow_sleep=False).keeps_awake
    assert not NodeConfig(Path(), allow_sleep=True).keeps_awake


def test_battery_ends_the_request_and_refusals_are_reported_once(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    inhibitor = Mock()
    inhibitor.hold.side_effect = [None, OSError("denied"), OSError("denied")]
    on_battery = Mock(side_effect=[False, True, False, False, EOFError])  # the last ends the test
    monkeypatch.setattr(keep_awake, "SleepInhibitor", lambda: inhibitor)
    monkeypatch.setattr(keep_awake, "is_on_battery", on_battery)
    monkeypatch.setattr(keep_awake, "find_gnome_session", Mock(side_effect=["", "", "a login"]))
    monkeypatch.setattr(keep_awake, "AWAKE_POLL_S", 0.0)
    monkeypatch.setattr(keep_awake, "REFUSED_RETRY_S", 0.0)
    with pytest.raises(EOFError):
        asyncio.run(Machine(dedicated=True).awake.run())
    calls = [name for name, _, _ in inhibitor.method_calls]
    assert calls == ["hold", "release", "hold", "hold", "release"]
    inhibitor.hold.assert_called_with("a login")
    assert caplog.text.count("cannot keep this machine awake (denied)") == 1
