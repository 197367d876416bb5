"""A real node asks its system to stay awake, and a killed one leaves no request behind."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from swarm import START_S, STOP_S, Swarm, until


@pytest.mark.more
def test_the_request_to_stay_awake_ends_with_a_killed_node(tmp_path: Path) -> None:
    program = tmp_path / "gnome-session-inhibit"
    program.write_text('#!/bin/sh\ntouch "$0.held"; cat; rm "$0.held"\n')
    program.chmod(0o755)
    held = program.with_suffix(".held")
    with Swarm(tmp_path) as swarm:
        swarm.env = {
            **swarm.env,
            "PATH": f"{tmp_path}:{os.environ['PATH']}",
            "XDG_CURRENT_DESKTOP": "GNOME",
            "DBUS_SESSION_BUS_ADDRESS": f"unix:path={tmp_path}/no-bus",
            "P2PNET_ALLOW_SLEEP": "0",
        }
        node = swarm.join("--dedicated", "--memory", "0")
        until(held.exists, START_S, "the node prevents sleep")
        node.kill()
        until(lambda: not held.exists(), STOP_S, "the request has ended")
