"""A community's link works from home networks, and keeps its members out of their swarms."""

from __future__ import annotations

import pytest
from homes import Homes
from swarm import START_S, until

from p2pnet.bootstrap.link import parse_link
from p2pnet.demo.virtual_internet import missing_requirement

pytestmark = pytest.mark.skipif(bool(missing_requirement()), reason=missing_requirement())

ROUTER = ("--memory", "0")


@pytest.mark.more
def test_the_link_leads_through_the_founders_relay(homes: Homes) -> None:
    internet = homes.internet
    relay, founder, volunteer = internet.public(), internet.home(), internet.home()
    public = homes.join(relay, "--public", *ROUTER)["addrs"][0]
    homes.join(founder, "--bootstrap", public, *ROUTER)
    until(lambda: homes.reach(founder)[founder] == "relayed", START_S, "it has a relay")
    made = homes.cli(founder, "community", "create", "club", "--public").json
    assert (made["scope"], made["outsiders"]) == ("public", 1)
    assert parse_link(made["link"]).addrs[0] == public
    assert homes.join(volunteer, made["link"], *ROUTER)["community"]["name"] == "club"
    assert parse_link(homes.cli(volunteer, "invite").json["link"]).addrs[0] == public


@pytest.mark.more
def test_members_and_their_neighbours_do_not_discover_each_other(homes: Homes) -> None:
    internet = homes.internet
    founder, volunteer = internet.home(), internet.home()
    homes.join(founder, *ROUTER)
    made = homes.cli(founder, "community", "create", "club", "--public").json
    assert made["scope"] == "private"
    homes.join(volunteer, made["link"], *ROUTER)
    for member in (founder, volunteer):
        assert homes.join(internet.beside(member), *ROUTER)["new_network"]
        assert len(homes.cli(member, "members").json) == 1
