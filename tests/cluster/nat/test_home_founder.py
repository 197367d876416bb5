"""A founder behind a router that maps ports is joined from another home, with no public machine."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from homes import Homes
from swarm import START_S, Process, until

from p2pnet.demo.virtual_internet import Internet, missing_requirement

pytestmark = pytest.mark.skipif(bool(missing_requirement()), reason=missing_requirement())

UPNP_ROUTER = Path(__file__).parents[2] / "support" / "upnp_router.py"


@pytest.mark.more
def test_link_of_a_founder_at_home_works_from_outside(tmp_path: Path) -> None:
    with Internet() as internet:
        homes = Homes(internet, tmp_path)
        try:
            founder, member = internet.home(), internet.home(symmetric=True)
            inside, address, outside = internet.router(founder)
            command = [*inside, sys.executable, str(UPNP_ROUTER), address, outside]
            router = homes.processes["router"] = Process(command, homes.env, tmp_path / "upnp.log")
            assert router.next_line() == "ready\n"
            homes.join(founder, "--memory", "0")
            mappings = [*inside, "nft", "list", "map", "ip", "nat", "mapped"]
            assert b"192.168." not in subprocess.check_output(mappings), "a private swarm has none"

            created = homes.cli(founder, "community", "create", "club").json
            assert created["scope"] == "public"
            homes.join(member, created["link"], "--memory", "0")

            def relays() -> list[list[str]]:
                return [row["capabilities"]["relays"] for row in homes.cli(founder, "members").json]

            until(lambda: [homes.peer_ids[founder]] in relays(), START_S, "the founder relays")
            found = {row["check"]: row["detail"] for row in homes.cli(founder, "doctor").json}
            assert found["firewall"].startswith("members can dial")
            assert found["relaying"] == "for 1 member; a test connection reached each"
        finally:
            homes.end()
