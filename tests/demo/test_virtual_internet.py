"""The demo's virtual networks with NAT clean up after themselves, and report missing tools."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from cluster.swarm import COMMAND, environment, run

from p2pnet.demo.virtual_internet import missing_requirement

MAKE = """
import os, sys
from p2pnet.demo.virtual_internet import Internet
with Internet() as internet:
    internet.home()
    print(*(os.stat(space).st_ino for space in internet._namespaces.values()), flush=True)
    sys.stdin.read()
"""


def spaces() -> set[int]:
    """The network namespaces of all processes, plus the named ones."""
    found = set()
    for space in (*Path("/proc").glob("[0-9]*/ns/net"), *Path("/run/netns").glob("*")):
        try:
            found.add(space.stat().st_ino)
        except OSError:  # the process has exited
            continue
    return found


@pytest.mark.skipif(bool(missing_requirement()), reason=missing_requirement())
def test_namespaces_end_with_their_process() -> None:
    with subprocess.Popen(
        [sys.executable, "-c", MAKE], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as maker:
        assert maker.stdout is not None
        made = set(map(int, maker.stdout.readline().split()))
        assert len(made) == 3, "the bridge, a router and a host"
        maker.kill()
    assert not made & spaces()


@pytest.mark.medium
def test_demo_reports_missing_tools(tmp_path: Path) -> None:
    env = environment(tmp_path, PATH=os.devnull)
    output = run([*COMMAND, "demo", "--internet"], env).sentence()
    assert output.endswith("install iproute2, nftables, procps and util-linux.")
