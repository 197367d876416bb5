"""A node on a system other than Linux, with Linux imitating macOS."""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple

import psutil
import pytest
from digits import DIGITS, digits_batches
from swarm import LOOPBACK, Process, environment

import p2pnet
from p2pnet.net import interfaces
from p2pnet.net.nat import pcp
from p2pnet.node import hardware, system_load
from p2pnet.node.cgroups import Limits, own_limits
from p2pnet.platforms import priorities, system


class MacTimes(NamedTuple):
    """CPU times as psutil reports them on macOS."""

    user: float
    idle: float
    nice: float = 0.0
    system: float = 0.0


@pytest.fixture
def mac(monkeypatch: pytest.MonkeyPatch) -> None:
    """Removes the functions and kernel files that macOS lacks."""
    monkeypatch.setattr(system, "IS_LINUX", False)
    for name in ("sched_getaffinity", "setpriority"):
        monkeypatch.delattr(os, name, raising=False)
    monkeypatch.delattr(psutil, "IOPRIO_CLASS_IDLE", raising=False)


@pytest.mark.usefixtures("mac")
def test_linux_only_sources_are_not_read_elsewhere() -> None:
    assert own_limits() == Limits()
    assert pcp.find_router() == ""
    assert system.usable_cpus() == os.cpu_count()
    assert hardware.find_devices(timeout_s=0.1)[0] == "cpu"
    assert interfaces.wildcard_addrs()
    interfaces.machine_ips()
    assert priorities.apply(priorities.current())
    assert not priorities.lowered(priorities.current()).io
    assert system_load.MachineMonitor(list)().metered is False


@pytest.mark.usefixtures("mac")
def test_node_does_not_count_its_own_cpu_time_as_the_owners(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """macOS counts niced programs like any other. Two CPUs are busy for 10 s."""
    own = iter([5.0, 20.0, 25.0])
    monkeypatch.setattr(os, "times", lambda: SimpleNamespace(user=next(own)))
    total = iter([(100.0, 100.0), (115.0, 105.0), (130.0, 110.0)])
    monkeypatch.setattr(psutil, "cpu_times", lambda: MacTimes(*next(total)))
    watch = system_load.MachineMonitor(list)
    assert (watch().busy, watch().busy) == (0.0, 0.5)


ON_MACOS = """
import os, socket, trio
from p2pnet.platforms import system
system.IS_LINUX = False
del os.sched_getaffinity, os.setpriority, os.splice, socket.TCP_USER_TIMEOUT
from p2pnet.cli import main
main()
"""


@pytest.mark.more
def test_node_trains_on_simulated_macos(tmp_path: Path) -> None:
    options = ("--data-dir", str(tmp_path), "--listen", LOOPBACK, "--until-eof", "--json")
    command = (sys.executable, "-c", ON_MACOS, "join", "--device", "cpu", *options)
    node = Process(command, environment(tmp_path), tmp_path / "log")
    try:
        node.next_event("ready")
        with p2pnet.Client(data_dir=tmp_path) as client:
            network = client.submit(DIGITS)
            for x, y in digits_batches(2):
                network.train_step(x, y)
            network.finish()
        node.signal(signal.SIGINT)
        assert node.wait() == 0
        assert "Traceback" not in node.err
    finally:
        node.end()
