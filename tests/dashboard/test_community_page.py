"""The page in a real browser, given view models that real nodes seldom produce."""

from __future__ import annotations

import json
from collections.abc import Iterator
from importlib import resources
from typing import Any

import pytest
from browser import browsers, check_accessibility, open_page
from sample_view_model import GONE, NET, VIEW, A, B, member

from p2pnet.community.releases.stored_comparisons import comparison_json
from p2pnet.dashboard.community_view import counts_of
from p2pnet.v1.records_pb2 import Comparison

pytestmark = pytest.mark.more

URL = "http://127.0.0.1:8010/"  # never dialled: `show` answers every request
TEXT = "<img/src=x>" + "W" * 53  # markup, and the longest name
GOVERNOR = {"owner": {"key": B}, "governing/runs": []}


def community(text: str) -> dict[str, Any]:
    """A community's view model, with `text` wherever a peer chooses the text."""
    release = {"name": text, "step": 7, "model_digest": "d", "loss": None, "accuracy": None}
    dataset = {"name": text, "samples": 1, "unit": "record", "size_bytes": 9}
    proposal = {
        "id": "1a2b", "why": text, "proposer": B, "lapses_at_ms": 1, "signatures": [B],
        "missing": "1 more must sign", "objections": {B: text}, "release": release,
        "added_data": ["new", "lost"], "removed_data": [], "others": [text], "migrates": True,
        "title": text, "displaces": [], "accumulates_for": [],
        "decision": "1a2b3c", "added_governors": [], "added_trusted": [],
    }  # fmt: skip
    job = {
        "network": text, "network_id": NET, "steps": 2000, "steps_done": 1210, "detail": text,
        "progress": "step 1,210 of 2,000 (60%), about 19 min left", "setback": text,
        "advice": "more machines would help",
    }  # fmt: skip
    spans = [{"activity": "training", "why": text, "start_s": at, "seconds": 10} for at in (0, 30)]
    return VIEW | {
        "community/state": {
            "jobs": [job], "text": {}, "machines": [{"peer_id": A, "text": f"waits: {text}"}],
        },
        "community/timeline": {
            "network_id": NET, "seconds": 40, "activities": {"training": 20},
            "machines": [{"peer_id": B, "spans": spans, "waits": {text: 20}}],
        },
        "members": [member(A, me=True, name=text, hosting=True), member(B, name=text)],
        f"network/{NET}": VIEW[f"network/{NET}"] | {
            "name": text, "detail": text, "errors": {}, "trainable": True, "round": [B],
            "verification": text,
            "training": {"steps": 2000, "after_step": 0, "epochs": 1, "seconds_left": 1150},
            "volunteers": [{"peer_id": A, "standing": "quarantined", "why": text, "until_ms": 1}],
        },
        f"graph/{NET}": [row | {"from": [], "column": 0} for row in VIEW[f"graph/{NET}"]],
        "community": {
            "id": NET, "name": text, "name_in_commands": NET, "found": True, "members": 2,
            "governors": [{"id": B, "name": text}], "threshold": 1, "may_host": False,
            "trusted": [{"id": B, "name": text}], "infer": "anyone", "governors_machines": [B],
            "export": "owner", "join": "p2pnet:" + "x" * 300, "mix": [["old", 2], ["lost", 1]],
        },
        "community/networks": [NET],
        "community/decisions": {
            "releases": [release | {"proposed_at_ms": 1, "why": text, "current": True}],
            "proposals": [proposal],
        },
        "community/trainers": {
            "count": 102, "in_rounds": True,
            "rows": [
                {"id": peer, "name": text, "share": 0.25, "samples": 8, "replays": 1}
                for peer in (A, GONE)
            ],
        },
        "community/data": {
            "old": dataset | {"by": None}, "new": dataset | {"by": {"id": B, "name": text}},
            "lost": None,
        },
        "problem/community/data": text,
    }  # fmt: skip


def show(page: browsers.Page, view: dict[str, Any], replies: dict[str, Any] | None = None) -> None:
    """Loads the page, which gets the view model once and is then disconnected."""

    def answer(route: browsers.Route) -> None:
        path = route.request.url.removeprefix(URL) or "dashboard.html"
        if path.partition("?")[0] == "changes":
            parts = (json.dumps({"name": name, "value": value}) for name, value in view.items())
            events = "".join(f"data: {part}\n\n" for part in parts)
            route.fulfill(content_type="text/event-stream", body=f"retry: 9999999\n{events}")
        elif replies and path in replies:
            route.fulfill(json=replies[path])
        elif "." in path:
            route.fulfill(path=str(resources.files("p2pnet.dashboard") / "static" / path))
        else:
            route.fulfill(status=403, json={"error": "not now"})

    page.unroute_all()
    page.route("**", answer)
    page.goto("about:blank")
    page.goto(f"{URL}#token=secret" if replies else URL)


@pytest.fixture(scope="module")
def page() -> Iterator[browsers.Page]:
    with open_page() as page:
        yield page


def test_a_reviewed_dataset_stays_text_and_fits_a_phone(page: browsers.Page) -> None:
    row = {"id": "d", "name": TEXT, "samples": 2, "unit": "record", "size_bytes": 9, "by": None}
    summary = {
        "repeated": 1, "in_mix": 0, "in_validation": 1, "validation": [TEXT], "replaces": TEXT,
        "new": 2, "removed": 0, "gaps": [TEXT],
    }  # fmt: skip
    first = {"number": 0, "fields": [{"name": TEXT, "text": f"{TEXT}\u202e"}]}
    second = first | {"number": 1, "repeats": 0, "in_validation": TEXT}
    about = {"dataset_id": "d", "unit": "record", "total": 2, "summary": summary}
    replies = GOVERNOR | {
        "governing/commands/accept": {"command": "p2pnet propose --add-data d"},
        "contributions": [row],
        "contributions/d?start=0": about | {"shown": [first]},
        "contributions/d?start=1": about | {"shown": [second]},
    }
    page.set_viewport_size({"width": 320, "height": 640})
    show(page, community(TEXT), replies)
    page.get_by_role("button", name="Review").first.click()
    page.get_by_role("button", name="Show more").click()
    review = page.locator("#review")
    browsers.expect(review.locator("dd")).to_have_text([TEXT + r"\u{202e}"] * 2)
    browsers.expect(review).to_contain_text(f"Duplicate of example 1. Overlaps with {TEXT}.")
    browsers.expect(review).to_contain_text("p2pnet propose --add-data d")
    assert page.locator("img").count() == 0
    assert review.evaluate("it => it.scrollWidth == it.clientWidth")


def test_an_author_and_a_governor_can_withdraw_and_nobody_else(page: browsers.Page) -> None:
    def confirmed() -> Any:
        with page.expect_request("**/actions/withdraw") as sent:
            page.locator("#action").get_by_role("button", name="Withdraw").click()
        return sent.value.post_data_json["values"]

    view = community("plain")
    view["community/data"]["old"] |= {"author": A, "samples": 2}
    shown = [{"number": number, "fields": [{"name": "user", "text": "Hi"}]} for number in (0, 1)]
    summary = {"validation": [], "gaps": []}
    read = {"contributions/old?start=0": {"total": 2, "summary": summary, "shown": shown}}
    rows = page.locator("#data")
    show(page, view, GOVERNOR | read | {"owner": {"key": GONE}})
    rows.get_by_role("button", name="Read").wait_for()
    browsers.expect(rows.get_by_role("button", name="Withdraw")).to_have_count(0)

    show(page, view, GOVERNOR | read | {"owner": {"key": A}})
    rows.get_by_role("button", name="Read").click()
    page.get_by_label("Withdraw example 2").check()
    page.get_by_role("button", name="Withdraw 1").click()
    assert confirmed() == {"dataset": "old", "examples": [1]}

    show(page, view, GOVERNOR)
    rows.get_by_role("button", name="Withdraw").click()
    page.get_by_label("Withdraw everything that this person").check()
    assert confirmed() == {"dataset": "old", "author": A, "everything": True}


def test_strangers_text_stays_text_and_fits_a_phone(page: browsers.Page) -> None:
    page.set_viewport_size({"width": 320, "height": 640})
    show(page, community(TEXT))
    for section, text in (
        ("Training", "Step 1,210 of 2,000 (60%), about 19 min left."),
        ("Training", f"waits: {TEXT}"),
        ("Training", "More machines would help."),
        ("This machine", "It is in quarantine until"),
        ("Releases", TEXT),
        ("Open proposals", f"Train on 1 example from {TEXT} …BBBBBBBB ({TEXT}, 9 B)"),
        ("Who trained it", "And 100 more. 1 machine in quarantine"),
        ("Accepted data", "an anonymous member"),
        ("Accepted data", "no online trusted node has it"),
        ("Accepted data", f"This may be out of date: {TEXT}"),
    ):
        shown = page.get_by_role("region", name=section)
        browsers.expect(shown).to_contain_text(text)
    browsers.expect(page.locator("#model-commands code")).to_have_text(
        [f"p2pnet evaluate {NET} --data DATA"]
    )
    assert page.locator("img").count() == 0
    assert page.evaluate("document.documentElement.scrollWidth") == 320
    check_accessibility(page)


def test_the_timeline_is_drawn_to_scale(page: browsers.Page) -> None:
    show(page, community("plain"))
    browsers.expect(page.locator(".track span").last).to_have_attribute(
        "style", "left: 75%; width: 25%;"
    )
    browsers.expect(page.locator("#in-training progress")).to_have_attribute("value", "1210")


def test_a_worse_models_replies_stay_text_and_its_compared_step_is_released(
    page: browsers.Page,
) -> None:
    change = {"kind": "lost", "question": TEXT, "before": TEXT, "after": f"{TEXT}\u202e"}
    result = {
        "step": 60,
        "against": TEXT,
        "counts": [],
        "changes": [change],
        "warnings": [TEXT],
        "notes": [],
    }
    run = {"id": "1", "kind": "compare", "subject": TEXT, "state": "done", "warnings": [TEXT]}
    run |= {"values": {"model": "week1", "release": "latest"}, "result": result}
    page.set_viewport_size({"width": 320, "height": 640})
    show(page, community(TEXT), GOVERNOR | {"governing/runs": [run]})
    page.get_by_role("button", name="Show").click()
    dialog = page.get_by_role("dialog")
    browsers.expect(dialog.locator(".after")).to_have_text(TEXT + r"\u{202e}")
    assert page.locator("img").count() == 0
    assert dialog.evaluate("it => it.scrollWidth == it.clientWidth")
    with page.expect_request("**/actions/release") as sent:
        note = dialog.get_by_role("textbox").first
        note.fill("Enter must not send this")
        note.press("Enter")
        note.fill("a note")
        dialog.get_by_role("button", name="Release anyway").click()
    assert sent.value.post_data_json["values"] == {
        "model": "week1",
        "release": 60,
        "compare": False,
        "why": "a note",
    }
    browsers.expect(dialog.get_by_role("alert")).to_have_text("Not now.")


def test_an_open_comparison_disappears_after_a_withdrawal(page: browsers.Page) -> None:
    result = {"step": 60, "against": "", "counts": [], "changes": [], "warnings": []}
    run = {"id": "1", "kind": "compare", "subject": "week1", "state": "done", "warnings": []}
    run |= {"values": {"model": "week1"}, "result": result | {"notes": ["in hospital"]}}
    show(page, community("plain"), GOVERNOR | {"governing/runs": [run]})
    page.get_by_role("button", name="Show").click()
    dialog = page.get_by_role("dialog")
    browsers.expect(dialog).to_contain_text("hospital")
    run |= {"state": "failed", "result": None, "error": "data was withdrawn", "command": ""}
    browsers.expect(dialog).to_contain_text("Data was withdrawn")
    browsers.expect(dialog.get_by_text("hospital")).to_be_hidden()


def test_an_earlier_release_is_rolled_back_to_by_its_number(page: browsers.Page) -> None:
    view = community("plain")
    releases = view["community/decisions"]["releases"]
    releases[0]["number"] = 2
    releases.append(releases[0] | {"number": 1, "current": False, "proposed_at_ms": 0})
    show(page, view, GOVERNOR)
    page.get_by_role("button", name="Roll back").click()
    with page.expect_request("**/actions/release") as sent:
        page.get_by_role("button", name="Switch").click()
    assert sent.value.post_data_json["values"] == {"release": "v1", "compare": True}


@pytest.mark.parametrize(("lost", "verdict"), [(1, "may be worse"), (20, "is worse")])
def test_a_release_keeps_its_verdict(page: browsers.Page, lost: int, verdict: str) -> None:
    stored = Comparison(against="week1", worse=["earlier"])
    stored.earlier.asked, stored.earlier.before, stored.earlier.lost = 30, 30, lost
    view = community("week2")
    view["community/decisions"]["releases"][0]["counts"] = counts_of(comparison_json(stored))
    show(page, view, GOVERNOR)
    browsers.expect(page.locator("#releases")).to_contain_text(f"Warning: it {verdict} than week1")


def test_weights_that_learned_withdrawn_data_are_named_and_deleted(page: browsers.Page) -> None:
    view = community("plain")
    releases = view["community/decisions"]["releases"]
    releases[0]["number"] = 2
    earlier = {"number": 1, "name": "<b>week1-7", "current": False, "proposed_at_ms": 0}
    releases.append(releases[0] | earlier)
    view["community/withdrawn_weights"] = [
        {"number": None, "name": "week1", "stays": None, "current": False},
        {"number": 1, "name": "<b>week1-7", "stays": None, "current": False},
        {"number": 2, "name": releases[0]["name"], "stays": "it is current", "current": True},
    ]
    show(page, view, GOVERNOR)
    page.get_by_role("button", name="Delete 2 models").click()
    shown = page.locator("#releases").inner_text()
    assert "week1, v1, v2 learned from it" in shown
    assert "Members keep v2" in shown
    assert "Roll back" not in shown
    assert "Backups" in page.locator("#action-about").inner_text()
    with page.expect_request("**/actions/prune") as sent:
        page.get_by_role("button", name="Delete", exact=True).click()
    assert sent.value.post_data_json["values"] == {"networks": ["week1", "<b>week1-7"]}


@pytest.mark.parametrize(
    ("kind", "values", "label", "is_compared_again"),
    [
        ("release", {"release": "v1", "compare": True}, "Switch anyway", False),
        ("sign", {"proposal": "1a2b"}, "Sign anyway", False),
        ("compare-proposal", {"proposal": "1a2b"}, "Sign anyway", True),
    ],
)
def test_only_a_shown_comparison_with_the_current_release_is_overridden(
    page: browsers.Page, kind: str, values: dict[str, Any], label: str, is_compared_again: bool
) -> None:
    shown = {"counts": [], "changes": [], "warnings": ["it is worse"], "notes": []}
    result = (
        shown | {"against": "older"}
        if is_compared_again
        else {"stopped_by": shown | {"against": "plain"}}
    )
    run = {"id": "1", "kind": kind, "subject": "v1", "state": "done", "warnings": []}
    runs = [run | {"values": values, "result": result}]
    show(page, community("plain"), GOVERNOR | {"governing/runs": runs})
    page.get_by_role("button", name="Show").click()
    browsers.expect(page.get_by_role("dialog")).to_contain_text("Warning: it is worse.")
    with page.expect_request("**/governing/actions/*") as sent:
        page.get_by_role("button", name=label).click()
    assert sent.value.post_data_json["values"] == values | {"compare": is_compared_again}


def test_a_governor_imports_another_base_model_and_trains_on_it(page: browsers.Page) -> None:
    view = community("week1")
    view["community/state"]["jobs"] = view["community/decisions"]["proposals"] = []
    adapter = view[f"network/{NET}"] | {"is_language_model": True, "model_files": "smol"}
    view[f"network/{NET}"] = adapter
    for name in ("qwen", "smol"):
        base = {"id": name, "name": name, "trainable": False, "model_files": name}
        view |= {f"network/{name}": adapter | base, f"graph/{name}": view[f"graph/{NET}"]}
    view["networks"] = view["community/networks"] = ["qwen", "smol", NET]
    view["community/decisions"]["releases"][0]["of"] = NET
    view["members"][1]["memory_bytes"] = 1 << 30
    show(page, view, GOVERNOR)
    dialog = page.get_by_role("dialog")
    page.get_by_role("button", name="Change the base model").click()
    browsers.expect(page.locator("#models-title")).to_be_in_viewport()
    page.get_by_role("button", name="Choose", exact=True).click()
    browsers.expect(dialog.get_by_label("Its name in the community")).to_have_value("smol2")
    for section, start in (("Releases", "qwen"), ("Training", "smol")):
        dialog.get_by_role("button", name="Cancel").click()
        page.get_by_role("region", name=section).get_by_role("button", name="Train").click()
        browsers.expect(dialog.get_by_label("Start from")).to_have_value(start)


def test_a_dialog_never_shows_the_previous_ones_command(page: browsers.Page) -> None:
    show(page, community("club"), GOVERNOR | {"governing/commands/remove": {"command": "p2pnet a"}})
    page.get_by_role("button", name="Remove").first.click()
    browsers.expect(page.locator("#action-command")).to_have_text("p2pnet a")
    page.get_by_role("button", name="Cancel").click()
    page.route("**/commands/stop", lambda _: None)  # it never answers
    page.get_by_role("button", name="Stop").click()
    assert page.locator("#action-command").text_content() == ""


def test_a_governor_with_an_earlier_runs_token_is_told_what_to_do(page: browsers.Page) -> None:
    show(page, community("plain"), {"owner": {"key": B}})
    browsers.expect(page.get_by_text("The node has restarted")).to_contain_text("p2pnet dashboard")


def test_only_a_public_communitys_governor_can_make_it_private(page: browsers.Page) -> None:
    view = community("plain")
    replies = GOVERNOR | {"governing/invitations": {"invitations": [], "bans": []}}
    button = page.get_by_role("button", name="Make private").locator("visible=true")
    for is_private in (True, False):
        view["community"]["private"] = is_private
        show(page, view, replies)
        page.get_by_role("link", name="Machines").click()
        page.get_by_role("button", name="Invite").wait_for()
        browsers.expect(button).to_have_count(int(not is_private))
    button.click()
    with page.expect_request("**/governing/actions/make-private"):
        page.get_by_role("dialog").get_by_role("button", name="Make private").click()


@pytest.mark.parametrize("is_private", [False, True])
def test_only_a_link_that_admits_is_offered(page: browsers.Page, is_private: bool) -> None:
    view = community(TEXT)
    view["community"]["private"] = is_private
    page.set_viewport_size({"width": 320, "height": 640})
    show(page, view)
    page.get_by_role("link", name="Machines").click()
    browsers.expect(page.get_by_role("region", name="Machines")).to_contain_text(f"Waits: {TEXT}")
    assert page.get_by_role("button").all_inner_texts() == ([] if is_private else ["Copy"])
    assert page.evaluate("document.documentElement.scrollWidth") == 320


@pytest.mark.parametrize(("state", "style"), [("training", "detail quiet"), ("lost", "detail")])
def test_only_a_fault_is_red(page: browsers.Page, state: str, style: str) -> None:
    view = community("plain")
    view[f"network/{NET}"] |= {"state": state, "round": []}
    show(page, view)
    page.get_by_role("link", name="Swarm").click()
    browsers.expect(page.locator("#networks .detail")).to_have_class(style)


def test_a_layer_shows_the_end_of_its_name_and_its_whole_second_line(page: browsers.Page) -> None:
    show(page, community("plain"))
    page.get_by_role("link", name="Swarm").click()
    layer = page.locator(".vnodes button").first
    browsers.expect(layer.locator("span").first).to_have_css("direction", "rtl")
    assert layer.evaluate("it => it.scrollHeight == it.clientHeight")


def test_a_language_model_is_offered_for_chat(page: browsers.Page) -> None:
    view = community("plain")
    view[f"network/{NET}"]["is_language_model"] = True
    view["community"] |= {"name_in_commands": "club", "export": "anyone"}
    show(page, view)
    browsers.expect(page.locator("#model-commands code")).to_have_text(
        ["p2pnet chat club", "p2pnet export club --output model.gguf"]
    )


def test_an_idle_community_says_so_and_shows_no_finished_job(page: browsers.Page) -> None:
    view = community("plain")
    view[f"network/{NET}"] |= {"state": "ready", "volunteers": []}
    text = {"job": "no job is running", "machine": "this machine waits", "share": "25% of it"}
    state = {"jobs": [], "machine": {"activity": "waiting"}, "share": {"share": 0.25}, "text": text}
    show(page, view | {"community/state": state})
    browsers.expect(page.locator("#training-note")).to_have_text("No job is running.")
    browsers.expect(page.locator("#in-training > *")).to_have_count(0)
    browsers.expect(page.locator("#timeline")).to_contain_text("waited 20 s: plain")
    browsers.expect(page.locator("#machine-state")).to_have_text("Waiting")
    browsers.expect(page.locator("#machine-share")).to_have_text(
        "It has done 25% of it. Thank you!"
    )


def test_a_member_without_its_charter_is_told_so(page: browsers.Page) -> None:
    show(page, {"community": {"id": NET, "name": NET, "found": False}})
    browsers.expect(page.get_by_role("alert")).to_contain_text("has not been found yet")
    browsers.expect(page.get_by_role("heading", name="Releases")).to_be_hidden()


def test_a_refused_pause_is_reported(page: browsers.Page) -> None:
    show(page, community("plain"))
    page.goto(f"{URL}#token=outdated")
    page.get_by_role("button", name="Pause").click()
    browsers.expect(page.get_by_text("That failed: not now.")).to_be_visible()


def test_a_grpo_job_has_the_curves_of_its_rollouts(page: browsers.Page) -> None:
    view = community("club")
    rollouts = [[400, 0.25, 12, 0.5], [800, 0.5, 6, 0.25]]
    view[f"network/{NET}"]["training"] |= {"rollouts": rollouts, "scores": [[800, 0.25, 0.75]]}
    show(page, view)
    browsers.expect(page.locator("#in-training figcaption")).to_contain_text(
        ["Reward 0.500, from 0.250; validation 0.750", "a reply 6.00", "without signal 0.250"]
    )


def test_signing_names_what_it_displaces_first(page: browsers.Page) -> None:
    view = community("club")
    [proposal] = view["community/decisions"]["proposals"]
    proposal |= {"signatures": [], "objections": {}, "displaces": ["77aa (the release w3-9)"]}
    show(page, view, GOVERNOR | {"contributions": []})
    page.get_by_role("button", name="Sign", exact=True).click()
    warning = page.get_by_text("If this is decided, 77aa (the release w3-9) must be proposed again")
    browsers.expect(warning).to_be_visible()


def test_a_signer_can_withdraw(page: browsers.Page) -> None:
    show(page, community("club"), GOVERNOR | {"contributions": []})
    page.get_by_role("button", name="Withdraw signature").click()
    browsers.expect(page.get_by_role("dialog")).to_contain_text("nobody can sign it any more")


def test_a_finished_action_does_not_hide_the_next_step(page: browsers.Page) -> None:
    view = community("club")
    view["community/decisions"]["proposals"] = []
    view["community/state"] |= {"jobs": [], "last_job": {"network": "club", "network_id": NET}}
    done = {"subject": "", "state": "done", "values": {}, "warnings": []}
    runs = [
        done | {"id": "1", "kind": "train", "result": {"network": "club", "steps": 20}},
        done | {"id": "3", "kind": "train", "result": {"network": "earlier", "steps": 6}},
        done | {"id": "2", "kind": "revoke", "result": {}},
    ]
    show(page, view, GOVERNOR | {"governing/runs": runs})
    browsers.expect(page.locator("#runs .status")).to_have_text(["The invitation is revoked."])
    browsers.expect(page.get_by_role("region", name="Next step")).to_contain_text("is trained")


def test_a_founder_is_offered_what_fits_and_watches_the_import(page: browsers.Page) -> None:
    view = community("club") | {"community/networks": []}
    view["members"][1]["memory_bytes"] = 2 << 30
    show(page, view, GOVERNOR)
    browsers.expect(page.locator("#models bdi")).to_have_text(
        ["SmolLM2-135M-Instruct", "SmolLM2-360M-Instruct", "Another model"]
    )
    run = {"id": "1", "kind": "import", "subject": "", "state": "running", "values": {}}
    run |= {"warnings": [], "seconds": 9, "progress": ["downloading: 1 of 4", 0.25], "command": ""}
    show(page, view, GOVERNOR | {"governing/runs": [run]})
    page.get_by_role("button", name="Show").click()
    browsers.expect(page.get_by_role("progressbar", name="Progress")).to_have_attribute(
        "value", "0.25"
    )
    browsers.expect(page.locator("#models")).to_be_hidden()


def test_a_member_sees_a_download_only_if_the_charter_allows_it(page: browsers.Page) -> None:
    view = community("club")
    view[f"network/{NET}"]["is_language_model"] = True
    view["community/decisions"]["releases"][0]["number"] = 1
    for allowed, count in (("owner", 0), ([A], 1)):
        view["community"]["export"] = allowed
        show(page, view, {"owner": {"key": A}})
        page.get_by_role("button", name="Choose a file").wait_for()
        browsers.expect(page.get_by_role("button", name="Download")).to_have_count(count)


def test_a_dropped_table_stays_text_and_a_large_one_is_refused(page: browsers.Page) -> None:
    drop = """text => {
      const dataTransfer = new DataTransfer();
      dataTransfer.items.add(new File([text], "faq.csv"));
      dispatchEvent(new DragEvent("drop", {dataTransfer}));
    }"""
    table = {
        "upload": "1",
        "file": "faq.csv",
        "columns": [TEXT, "b"],
        "inputs": [TEXT],
        "reply": "b",
    }
    shown = [{"place": "Row 2", "fields": [{"name": "user", "text": TEXT}]}]
    replies = {
        "owner": {"key": A, "upload_bytes_max": 8},
        "governing/uploads?name=faq.csv&sheet=": table,
        "governing/uploads/preview": {"total": 1, "shown": shown, "readers": TEXT},
    }
    page.set_viewport_size({"width": 320, "height": 640})
    show(page, community("club"), replies)
    page.get_by_role("button", name="Choose a file").wait_for()
    dialog = page.get_by_role("dialog")
    page.evaluate(drop, "too large")
    browsers.expect(dialog.get_by_role("alert")).to_contain_text("takes up to 8 B")
    page.evaluate(drop, "small")
    browsers.expect(dialog.locator("dd")).to_have_text(TEXT)
    assert page.locator("img").count() == 0
    assert dialog.evaluate("it => it.scrollWidth == it.clientWidth")


def test_the_upload_asks_whether_a_table_is_facts(page: browsers.Page) -> None:
    table = {"upload": "1", "file": "a.csv", "columns": ["a", "b"], "inputs": ["a"], "reply": "b"}
    found = {"total": 1, "shown": [], "is_unclear": True}
    replies = {
        "owner": {"key": A, "upload_bytes_max": 8},
        "governing/uploads?name=a.csv&sheet=": table,
        "governing/uploads/preview": found,
    }
    show(page, community("club"), replies)
    page.get_by_role("button", name="Choose a file").wait_for()
    page.locator("#file").set_input_files({"name": "a.csv", "mimeType": "", "buffer": b"a,b"})
    facts = page.get_by_role("radio", name="Facts")
    contribute = page.get_by_role("button", name="Contribute 1 example")
    facts.wait_for()
    browsers.expect(contribute).to_have_count(0)
    assert facts.bounding_box()["width"] < 30
    check_accessibility(page)
    found |= {"is_unclear": False, "unclear_spellings": ["MW", "mW"]}
    with page.expect_request("**/uploads/preview") as sent:
        facts.check()
    assert sent.value.post_data_json["is_task"] is False
    page.get_by_text("Are “MW” and “mW” the same label?").wait_for()
    browsers.expect(contribute).to_have_count(0)
    found |= {"unclear_spellings": None, "merged": [["mW", "MW"]]}
    with page.expect_request("**/uploads/preview") as sent:
        page.get_by_role("radio", name="The same label").check()
    assert sent.value.post_data_json["merges_spellings"] is True
    contribute.wait_for()
    browsers.expect(page.locator("#upload-rest")).to_contain_text("“mW” is learned as “MW”.")
    browsers.expect(facts).to_be_checked()


def test_an_action_ends_when_its_node_has_restarted(page: browsers.Page) -> None:
    run = {"id": "1", "kind": "export", "subject": "v1", "state": "running", "values": {}}
    run |= {"warnings": [], "seconds": 9, "command": ""}
    replies = {"owner": {"key": A}, "governing/runs": [run]}
    show(page, community("club"), replies)
    page.get_by_role("button", name="Show").click()
    del replies["governing/runs"]
    dialog = page.get_by_role("dialog")
    browsers.expect(dialog).to_contain_text("Preparing v1 as a GGUF file failed")
    browsers.expect(dialog.get_by_role("alert")).to_contain_text("The node has restarted")


def test_a_silent_node_is_not_shown_as_live(page: browsers.Page) -> None:
    heartbeat = """stream.onmessage({data: '{"name": "heartbeat", "value": null}'})"""
    with page.context.browser.new_context() as context:  # it has its own clock
        silent = context.new_page()
        silent.clock.install(time=0)
        silent.clock.pause_at(3600)
        silent.add_init_script("EventSource = function () { window.stream = this; }")
        show(silent, {})
        silent.wait_for_function("window.stream")
        for silence_ms, text in ((11_000, "Live"), (30_000, "does not answer"), (1000, "Live")):
            silent.evaluate(heartbeat)
            silent.clock.run_for(silence_ms)
            assert text in silent.inner_text("#live")
