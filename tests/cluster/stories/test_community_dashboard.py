"""A volunteer's dashboard in a real browser: it follows the community, and controls the machine."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest
from browser import browsers, check_accessibility, open_page
from digits import DIGITS
from swarm import Swarm

from p2pnet.cli.node import saved_flags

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


@pytest.mark.more
def test_a_volunteer_learns_of_a_rejection_changes_limits_and_leaves(tmp_path: Path) -> None:
    with Swarm(tmp_path) as swarm, open_page() as page:
        expect, dialog = browsers.expect, page.locator("#settings")
        title = page.get_by_role("heading", level=1)

        def press(name: str) -> None:
            page.get_by_role("button", name=name, exact=True).click()

        def set_traffic(text: str) -> None:
            press("Change limits")
            dialog.get_by_label("Traffic per month").fill(text)
            press("Save")

        founder = swarm.join()
        founder.client.create_community("club", by="ann")
        link = founder.client.invite(machines=1)["link"]
        volunteer = swarm.join(link, "--memory", "0", "--dashboard", "127.0.0.1:0")
        page.goto(swarm.cli("dashboard", "--no-browser", "--json", node=volunteer).json["controls"])
        expect(title).to_have_text("club")

        token = page.evaluate("localStorage.getItem('token')")
        chat, owner = f"{volunteer.ready['dashboard']}/chat", {"X-Owner-Token": token}
        example = {"prompt": [{"role": "user", "content": "When?"}], "reply": "Mondays"}
        saved = page.request.post(f"{chat}/examples", data=example, headers=owner).json()
        reviewed = {"reviewed": [saved["id"]]}
        sent = page.request.post(f"{chat}/contribution", data=reviewed, headers=owner).json()
        founder.client.drop_data(sent["dataset_id"])
        told = f"The governor ann rejected your contribution {sent['name']}"
        expect(page.get_by_role("region", name="Data to review")).to_contain_text(told)
        assert told in page.request.get(f"{chat}/contribution", headers=owner).json()["rejected"][0]
        assert told in swarm.cli("data", "list", node=volunteer).err
        assert told not in swarm.cli("data", "list", node=founder).err

        set_traffic("much")
        expect(dialog).to_contain_text("'much' is not a size")
        check_accessibility(page)
        press("Cancel")
        set_traffic("50")
        expect(dialog).to_contain_text("give a unit, as in 50GB")
        press("Cancel")
        set_traffic("3GiB")
        expect(page.get_by_role("region", name="This machine")).to_contain_text("of 3.0 GiB")
        expect(title).to_have_text("club")
        assert saved_flags.read(volunteer.data_dir)["monthly-traffic"] == "3GiB"

        press("Leave the community")
        press("Leave")
        expect(page.get_by_role("button", name="Found a community")).to_be_visible()
        assert saved_flags.has_left(volunteer.data_dir)

        # A link that admits nobody gives the terminal's reason, and a way back.
        revoked = founder.client.invite(machines=1)
        for invitation in founder.client.invitations():
            founder.client.revoke_invitation(invitation["id"])
        page.get_by_label("Paste the link or invitation").fill(revoked["link"])
        press("Join")
        expect(page.get_by_role("banner")).to_contain_text("was revoked")
        press("Leave the community")
        press("Leave")

        expect(page.get_by_role("button", name="Found a community")).to_be_visible()
        used_up = founder.client.invite(machines=1)["link"]
        swarm.join(used_up, "--memory", "0")
        page.get_by_label("Paste the link or invitation").fill(used_up)
        press("Join")
        expect(page.get_by_role("banner")).to_contain_text("all seats of its invitation are taken")
        press("Leave the community")
        press("Leave")

        # A founder keeps the new community through a restart.
        press("Found a community")
        page.locator("#action input[name=name]").fill("Chess Club")
        page.locator("#action button[type=submit]").click()
        press("Done")
        set_traffic("5GiB")
        expect(page.get_by_role("region", name="This machine")).to_contain_text("of 5.0 GiB")
        expect(title).to_have_text("Chess Club")
        assert not saved_flags.has_left(volunteer.data_dir)
        press("Leave the community")
        expect(dialog).to_contain_text("You are the only governor of Chess Club")
