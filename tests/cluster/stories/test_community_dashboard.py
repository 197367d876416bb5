"""A volunteer's dashboard in a real browser: it follows the community, and pauses the machine."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest
from browser import browsers, open_page
from digits import DIGITS
from swarm import Swarm

MARKUP = "<img src=x onerror=alert(1)>"


@pytest.mark.more
def test_a_volunteer_sees_the_community_and_pauses(tmp_path: Path) -> None:
    spec = tmp_path / "digits.json"
    plain = {key: value for key, value in DIGITS.items() if key != "cut_every"}
    spec.write_text(json.dumps({**plain, "rounds": {"steps": 15}}))
    with Swarm(tmp_path / "swarm") as swarm, open_page() as page:
        expect = browsers.expect

        def section(name: str) -> browsers.Locator:
            return page.get_by_role("region", name=name)

        founder = swarm.join("--name", "attic")
        link = founder.client.create_community("club", by="ann", private=False)["link"]
        volunteer = swarm.join(link, "--name", MARKUP, "--dashboard", "127.0.0.1:0")
        page.goto(volunteer.ready["dashboard"])
        expect(page.get_by_role("heading", level=1)).to_have_text("club")
        expect(page.get_by_role("banner")).to_contain_text("2 members online. Governed by ann")
        expect(section("The model")).to_contain_text("No release yet")
        expect(page.locator("#link")).to_contain_text(f"p2pnet join {link[:30]}")

        # The open page follows the community's work.
        volunteer.client.register_data(f"{MARKUP}x", "digits:train")
        founder.client.propose(add_data=[f"{MARKUP}x"])
        for command in (
            ("submit", str(spec)),
            ("train", "digits", "--validate", "digits:test", "--epochs", "1"),
        ):
            done = swarm.cli(*command, node=founder)
            assert done.rc == 0, done
        decided = founder.client.propose(release="latest", of="digits", why=MARKUP)
        release = decided["changes"]["release"]["would_be"]
        other = volunteer.client.owner().peer_id
        founder.client.propose(add_governors=[other], threshold=2, why="two eyes more")
        expect(section("The model")).to_contain_text("p2pnet export club")
        row = section("Releases").get_by_role("listitem").filter(has_text=release["name"])
        expect(row).to_contain_text(MARKUP)
        loss = row.inner_text().partition("Validation loss ")[2].partition(",")[0]
        assert float(loss) == pytest.approx(release["score"]["loss"], rel=0.01)
        expect(section("Open proposals")).to_contain_text(f"Add the governor {MARKUP}")
        expect(page.get_by_role("heading", name="two eyes more")).to_have_count(1)
        expect(section("Who trained it")).to_contain_text("attic")
        data = section("Accepted data").get_by_role("listitem")
        expect(data).to_contain_text(f"{MARKUP} …{volunteer.peer_id[-8:]}")
        expect(data.get_by_text("you", exact=True)).to_be_visible()
        expect(page.locator("img")).to_have_count(0)

        # The same user pauses without the address that `p2pnet dashboard` prints, and with it.
        machine = section("This machine")
        expect(machine).to_contain_text("It trains the community's model")
        machine.get_by_label("Length of the pause").select_option(label="for 1 hour")
        machine.get_by_role("button", name="Pause").click()
        expect(machine).to_contain_text("It resumes in")
        volunteer.process.next_event("community")
        volunteer.process.next_event("paused")
        page.goto(swarm.cli("dashboard", "--no-browser", "--json", node=volunteer).json["controls"])
        expect(page).not_to_have_url(re.compile("token"))
        page.reload()
        machine.get_by_role("button", name="Resume").click()
        volunteer.process.next_event("resumed")
        expect(machine.get_by_role("button", name="Pause")).to_be_visible()

        expect(section("Who trained it")).to_contain_text("attic")
        founder.kill()
        expect(page.get_by_role("alert")).to_contain_text("Trusted nodes online: 0 of 1")
        expect(section("Who trained it")).to_contain_text("This may be out of date")
        expect(section("Who trained it")).to_contain_text("attic")
        expect(section("Releases")).to_contain_text(release["name"])
