"""When a node pauses: on request, on battery, when metered or busy, and by its hours."""

from __future__ import annotations

import os
import sys
from functools import partial
from pathlib import Path

import psutil
import pytest
from communities import new_community

from p2pnet.base.core import Tick
from p2pnet.base.keys import KeyPair
from p2pnet.base.units import Hours, parse_hours
from p2pnet.errors import UsageError
from p2pnet.gossip.gossip_events import Member, State
from p2pnet.gossip.statements import Capabilities, build_member_record
from p2pnet.node.contribution import (
    BUSY_S,
    BY_OWNER,
    CALM_S,
    METERED,
    ON_BATTERY,
    OTHER_WORK,
    Broken,
    Contribution,
    Event,
    MachineObserved,
    MachineState,
    Pause,
    PauseRequested,
    Resume,
    ResumeRequested,
)
from p2pnet.node.nvidia_cards import Card
from p2pnet.node.system_load import MachineMonitor, substitutes

NOON = 12 * 60


def observed(
    *,
    on_battery: bool = False,
    busy: float = 0.0,
    minute: int = NOON,
    others: bool = True,
    metered: bool = False,
) -> MachineObserved:
    return MachineObserved(MachineState(on_battery, busy, minute, others, metered))


@pytest.fixture(autouse=True)
def hide_networkmanager(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Keeps the tests from querying this machine's real NetworkManager."""
    monkeypatch.setenv("DBUS_SYSTEM_BUS_ADDRESS", f"unix:path={tmp_path / 'none'}")


def play(core: Contribution, *events: tuple[float, Event]) -> list[Pause | Resume]:
    """Feeds events at the given times, and returns all effects."""
    effects: list[Pause | Resume] = []
    for now, event in events:
        effects += core.handle(event, now)
        core.check()
    return effects


def test_a_game_on_the_gpu_pauses_the_node_but_its_own_training_does_not(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def sample(game: str) -> MachineObserved:
        listed = f"""\
# gpu     pid  type    sm   mem   enc   dec   command
# Idx       #   C/G     %     %     %     %   name
    0  {os.getpid()}   C   50   30   -   -   python
    0  {os.getppid()}   C+G   {game}   20   -   -   a game
    0  999999999   C   50   30   -   -   outside the container
"""
        monkeypatch.setattr("p2pnet.node.system_load.visible_card", lambda _: Card(0, "A", "GPU-1"))
        monkeypatch.setattr("p2pnet.node.system_load.nvidia_smi", lambda *_, **__: listed)
        load = MachineMonitor(list, "cuda:0")().gpu_busy
        return MachineObserved(MachineState(False, 0.0, NOON, gpu_busy=load))

    core, idle, playing = Contribution(), sample("-"), sample("45")
    assert play(core, (0, idle), (100, idle), (200, playing)) == []
    assert play(core, (200 + BUSY_S, playing)) == [Pause(OTHER_WORK, at_once=False)]
    assert play(core, (300, playing), (400, playing), (500, idle)) == []
    assert play(core, (500 + CALM_S, idle)) == [Resume()]


def test_the_owner_pauses_and_resumes() -> None:
    core = Contribution()
    assert play(core, (0, PauseRequested()), (1, observed())) == [Pause(BY_OWNER, at_once=True)]
    assert core.deadline() is None
    assert play(core, (1e8, Tick())) == []
    assert play(core, (1e9, ResumeRequested())) == [Resume()]


def test_a_timed_pause_ends() -> None:
    core = Contribution()
    play(core, (10, PauseRequested(for_s=60)))
    assert core.deadline() == 70
    assert play(core, (69, observed())) == []
    assert play(core, (70, Tick())) == [Resume()]
    assert core.deadline() is None


def test_pauses_on_battery() -> None:
    core = Contribution()
    assert play(core, (0, observed(on_battery=True))) == [Pause(ON_BATTERY, at_once=False)]
    assert play(core, (5, observed())) == [Resume()]


def test_pauses_on_a_metered_connection() -> None:
    core = Contribution()
    metered = observed(metered=True)
    assert play(core, (0, metered), (5, metered)) == [Pause(METERED, at_once=False)]
    both = observed(on_battery=True, metered=True)
    assert play(core, (10, both), (15, observed())) == [Pause(ON_BATTERY, at_once=False), Resume()]
    assert play(Contribution(dedicated=True), (0, metered)) == []


@pytest.mark.skipif(sys.platform != "linux", reason="only there NetworkManager is asked")
@pytest.mark.parametrize(
    ("answer", "metered"),
    [
        ("echo u 1", True),
        ("echo u 3", True),  # "guessed yes", as for a phone's hotspot
        ("echo u 0", False),
        ("echo u 4", False),
        ("echo nonsense", False),
        ("exit 1", False),  # there is no NetworkManager
        (None, False),  # and no busctl
    ],
)
def test_networkmanager_reports_a_metered_connection(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, answer: str | None, metered: bool
) -> None:
    if answer is not None:
        program = tmp_path / "busctl"
        program.write_text(f'#!/bin/sh\n[ "$8" = Metered ] || exit 2\n{answer}\n')
        program.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert MachineMonitor(list)().metered is metered


@pytest.mark.skipif(sys.platform != "linux", reason="only there NetworkManager is asked")
def test_a_connection_stays_metered_while_networkmanager_restarts(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    program = tmp_path / "busctl"
    program.write_text("#!/bin/sh\necho u 1\n")
    program.chmod(0o755)
    watch = MachineMonitor(list)
    assert watch().metered
    program.unlink()
    assert watch().metered
    assert not watch().metered


LAPTOP = {"BAT0/type": "Battery", "BAT0/capacity": "50"}
MOUSE = {
    "hidpp_battery_0/type": "Battery", "hidpp_battery_0/scope": "Device",
    "hidpp_battery_0/capacity": "50", "hidpp_battery_0/status": "Discharging",
}  # fmt: skip
SNAPDRAGON = {
    "qcom-battmgr-bat/type": "Battery", "qcom-battmgr-bat/status": "Discharging",
    "qcom-battmgr-ac/type": "Mains",
}  # fmt: skip


@pytest.mark.skipif(sys.platform != "linux", reason="only there batteries are files")
@pytest.mark.parametrize(
    ("files", "on_battery"),
    [
        ({}, False),
        ({**LAPTOP, "BAT0/status": "Discharging"}, True),
        ({**LAPTOP, "BAT0/status": "Discharging", "BAT0/scope": "System"}, True),
        ({**LAPTOP, "BAT0/status": "Charging"}, False),
        ({**LAPTOP, "BAT0/status": "Full"}, False),
        ({**LAPTOP, "BAT0/status": "Not charging"}, False),  # charging is limited to 80 %
        ({**LAPTOP, "BAT0/status": "Unknown"}, False),
        ({**LAPTOP, "BAT0/status": "Discharging", "AC/type": "Mains", "AC/online": "0"}, True),
        ({**LAPTOP, "BAT0/status": "Discharging", "AC/type": "Mains", "AC/online": "1"}, False),
        ({**LAPTOP, "BAT0/status": "Discharging", **MOUSE}, True),
        ({**LAPTOP, "BAT0/status": "Charging", **MOUSE}, False),
        ({**LAPTOP, "BAT0/status": "Full", **MOUSE}, False),
        (MOUSE, False),
        ({**LAPTOP, "BAT0/capacity": "?"}, False),
        ({**SNAPDRAGON, "qcom-battmgr-ac/online": "0"}, True),
        ({**SNAPDRAGON, "qcom-battmgr-ac/online": "1"}, False),
        ({**LAPTOP, "BAT0/status": "Discharging", "usb-c/type": "USB", "usb-c/online": "2"}, False),
        ({"ups/type": "UPS", "ups/status": "Discharging"}, True),
    ],
)
def test_battery_state_is_read_from_sysfs(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, files: dict[str, str], on_battery: bool
) -> None:
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text + "\n")
    monkeypatch.setattr("p2pnet.platforms.power._SUPPLIES", tmp_path)
    assert MachineMonitor(list)().on_battery is on_battery


@pytest.mark.skipif(sys.platform != "linux", reason="only there guests are counted twice")
def test_guest_time_is_counted_once(monkeypatch: pytest.MonkeyPatch) -> None:
    real = psutil.cpu_times()
    # adding to this machine's real values would cause rounding
    idle = real._make([0.0] * len(real))
    busy = idle._replace(user=idle.user + 40.0, guest=40.0)  # 4 CPUs, for 10 s
    times = iter([idle, busy, busy._replace(idle=busy.idle + 40.0)])
    monkeypatch.setattr(psutil, "cpu_times", lambda: next(times))
    monkeypatch.setattr(os, "times", lambda: idle)  # this process's time must not advance
    watch = MachineMonitor(list)
    assert (watch().busy, watch().busy) == (1.0, 0.0)


def test_resume_overrides_a_reason_until_it_ends() -> None:
    core = Contribution()
    on, off = observed(on_battery=True), observed()
    assert play(core, (0, on), (1, ResumeRequested()), (2, on))[1:] == [Resume()]
    assert play(core, (3, off), (4, on)) == [Pause(ON_BATTERY, at_once=False)]


def test_the_owners_pause_is_immediate() -> None:
    core = Contribution()
    play(core, (0, observed(on_battery=True)))
    assert play(core, (1, PauseRequested())) == [Pause(BY_OWNER, at_once=True)]


def test_only_sustained_load_causes_a_pause() -> None:
    core = Contribution()
    busy, idle = observed(busy=0.9), observed(busy=0.1)
    assert play(core, (0, busy), (BUSY_S - 1, busy), (BUSY_S, idle), (BUSY_S + 1, busy)) == []
    began = BUSY_S + 1
    assert play(core, (began + BUSY_S, busy)) == [Pause(OTHER_WORK, at_once=False)]
    assert play(core, (100, idle), (101, busy), (102, idle), (101 + CALM_S, idle)) == []
    assert play(core, (102 + CALM_S, idle)) == [Resume()]


def test_no_automatic_pause_without_another_host() -> None:
    core = Contribution()
    alone = observed(on_battery=True, busy=1.0, others=False)
    assert play(core, (0, alone), (BUSY_S, alone), (2 * BUSY_S, alone)) == []
    away = observed(on_battery=True, busy=1.0)
    assert play(core, (50, away), (55, alone)) == [Pause(ON_BATTERY, at_once=False)]


def test_a_dedicated_machine_pauses_only_for_its_hours() -> None:
    core = Contribution(parse_hours("22:00-07:00"), dedicated=True)
    night = observed(on_battery=True, busy=1.0, minute=3 * 60)
    assert play(core, (0, night), (BUSY_S, night)) == []
    (pause,) = play(core, (100, observed(minute=NOON)))
    assert pause == Pause("it contributes only at 22:00-07:00", at_once=False)


@pytest.mark.parametrize(
    ("text", "inside", "outside"),
    [
        ("22:00-07:00", [22 * 60, 0, 7 * 60 - 1], [7 * 60, NOON, 22 * 60 - 1]),
        ("9:30 - 17:00", [9 * 60 + 30, NOON], [0, 9 * 60 + 29, 17 * 60]),
        ("18:00-24:00", [18 * 60, 24 * 60 - 1], [0, NOON]),
    ],
)
def test_hours(text: str, inside: list[int], outside: list[int]) -> None:
    hours = parse_hours(text)
    assert all(map(hours.has, inside))
    assert not any(map(hours.has, outside))
    assert parse_hours(str(hours)) == hours


@pytest.mark.parametrize("text", ["", "22-7", "22:00", "25:00-07:00", "1:60-2:00", "8:00-8:00"])
def test_invalid_hours_are_rejected_with_an_example(text: str) -> None:
    with pytest.raises(UsageError, match="22:00-07:00"):
        parse_hours(text)


def test_hours_until_midnight_are_printed_as_such() -> None:
    assert str(Hours(60, 0)) == "01:00-00:00"


def test_the_monitor_samples_this_machine() -> None:
    def member(*addrs: str) -> Member:
        key, hosting = KeyPair.from_seed(bytes(32)), Capabilities(hosting=True)
        record = build_member_record(
            key, incarnation=1, sequence=1, addrs=addrs, capabilities=hosting
        )
        return Member(key.peer_id, State.ALIVE, record, since=0.0)

    members = [member("/ip4/127.0.0.1/tcp/4001", "/ip6/::1/tcp/4001")]
    watch = MachineMonitor(lambda: members)
    sum(range(100_000))
    machine = watch()
    assert not machine.others
    members.append(member("/ip4/127.0.0.1/tcp/4001", "/ip4/192.0.2.7/tcp/4001"))
    assert watch().others
    assert 0 <= machine.busy <= 1
    assert 0 <= machine.minute < 24 * 60


def test_only_trusted_nodes_can_replace_a_trusted_node() -> None:
    me, other, volunteer = (KeyPair.from_seed(bytes([n]) * 32) for n in range(3))

    def would_pause(trusted: list[KeyPair]) -> bool:
        record = partial(
            build_member_record, incarnation=1, sequence=1, addrs=("/ip4/192.0.2.7/tcp/4001",),
            capabilities=Capabilities(hosting=True),
        )  # fmt: skip
        members = [Member(key.peer_id, State.ALIVE, record(key), 0.0) for key in (other, volunteer)]
        community = new_community([key.peer_id for key in trusted]) if trusted else None
        return MachineMonitor(
            lambda: substitutes(me.peer_id, members, community.trusted if community else ())
        )().others

    assert not would_pause([me])
    assert would_pause([me, other])
    assert would_pause([other]), "a volunteer is not needed"
    assert would_pause([])


def test_broken_node_pauses_until_its_owner_resumes_it() -> None:
    core = Contribution(dedicated=True)
    for _ in range(2):
        assert core.handle(Broken("no torch"), 0.0) == [Pause("no torch", at_once=True)]
        assert core.handle(Broken("no torch"), 1.0) == core.handle(observed(), 2.0) == []
        core.check()
        assert core.handle(ResumeRequested(), 3.0) == [Resume()]
