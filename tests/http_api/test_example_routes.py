"""Saving, reviewing and contributing examples: over HTTP, and in the chat page."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from api_server import ANSWERS, Swarm, run
from chat_page import api, opened, send_message

from p2pnet.base.owned_files import find_owned_files, is_dedicated
from p2pnet.errors import UsageError
from p2pnet.http_api.access import Access
from p2pnet.http_api.http_owner import Owner, new_token
from p2pnet.http_api.http_server import listen, url_of
from p2pnet.http_api.page import owner_url
from p2pnet.http_api.server import serve
from p2pnet.language.data.records import parse_record
from p2pnet.language.feedback import contributing, saved_examples
from p2pnet.language.feedback.revisions import Revision
from p2pnet.language.feedback.saved_examples import SavedExamples, new_example
from p2pnet.net import identity
from p2pnet.training.data.training_data import TrainingData

HI = [{"role": "user", "content": "Hi"}]
TOKEN = new_token()
MARKUP = "<img src=x> **" + "W" * 80 + "**"
STALL_NEXT_REPLY = r"""() => {
  const real = fetch, event = 'data: {"choices": [{"delta": {"content": "Fragment"}}]}\n\n';
  window.fetch = async (path, options) => {
    if (!path.endsWith("completions")) return real(path, options);
    window.fetch = real;
    const start = stream => stream.enqueue(new TextEncoder().encode(event));
    return new Response(new ReadableStream({start}));
  };
}"""


@asynccontextmanager
async def served(data_dir: Path, key: str = "", origins: Sequence[str] = ()) -> AsyncIterator[str]:
    swarm: Any = Swarm()
    swarm.owner, swarm.script.doubt, stop = lambda: None, -20.0, asyncio.Event()
    access = Access(key, origins, owner=Owner(TOKEN))
    with listen("127.0.0.1:0", "") as listener:
        serving = asyncio.create_task(serve(swarm, listener, access, stop, data_dir))
        try:
            yield url_of(listener)
        finally:
            stop.set()
            await serving


@pytest.fixture
def uploaded(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """The examples that have left the machine."""
    sent: list[Any] = []

    async def contribute(
        session: object, owner: object, examples: dict[str, Any], dates: Any
    ) -> Any:
        assert dates.keys() == examples.keys()
        sent.extend(examples.values())
        return {"name": "chat-1", "records": len(examples), "examples": list(examples)}

    async def no_contribution(session: object, owner: object) -> None:
        return None

    monkeypatch.setattr(contributing, "contribute", contribute)
    monkeypatch.setattr(contributing, "last_contribution", no_contribution)
    return sent


def test_saved_examples_are_training_data_for_only_their_last_reply(tmp_path: Path) -> None:
    saved, prompt = SavedExamples(tmp_path), [*HI, {"role": "assistant", "content": "wrong"}, *HI]
    saved.save(new_example(prompt, "first try"))
    name = saved.save(new_example(prompt, "right\u2028\ud800"))
    saved.save(new_example(prompt, "right", "wrong"))
    assert TrainingData(str(saved.folder)).about()["records"] == 2
    assert parse_record(json.dumps(saved.read()[name]))[0].trained == [3]
    identity.load_or_create(tmp_path / "owner")
    assert {*saved.folder.iterdir()} < {*find_owned_files(tmp_path)}
    (saved.folder / f"{name}.jsonl").write_text("[]")
    with pytest.raises(UsageError, match=f"{name}.jsonl is damaged"):
        saved.read()


def test_a_full_folder_takes_only_replacements(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(saved_examples, "SAVED_EXAMPLES_MAX", 1)
    saved = SavedExamples(tmp_path)
    saved.save(new_example(HI, "one"))
    saved.save(new_example(HI, "two"))
    with pytest.raises(UsageError, match="delete some"):
        saved.save(new_example(HI, "two", "one"))


@pytest.mark.parametrize(
    ("earlier", "later", "count"),
    [
        (["one"], ["two", "one"], 1),
        (["two", "one"], ["one"], 1),
        (["two"], ["two", "one"], 2),
        (["two", "one"], ["three"], 2),
    ],
)
def test_a_reply_is_never_both_kept_and_rejected(
    tmp_path: Path, earlier: list[str], later: list[str], count: int
) -> None:
    saved = SavedExamples(tmp_path)
    names = [saved.save(new_example(HI, *replies)) for replies in (earlier, later)]
    assert set(saved.read()) == set(names[-count:])


@pytest.mark.parametrize(("reply", "count"), [("chosen", 2), ("corrected", 1)])
def test_correcting_a_chosen_reply_removes_its_pair(tmp_path: Path, reply: str, count: int) -> None:
    saved = SavedExamples(tmp_path)
    saved.save(new_example(HI, "chosen", "rejected"))
    saved.save(new_example(HI, reply), original="chosen")
    assert len(saved.read()) == count


def chat_of(*texts: str) -> Any:
    """The example for a conversation's last reply."""
    turns = [{"role": ("user", "assistant")[at % 2], "content": it} for at, it in enumerate(texts)]
    return new_example(turns[:-1], texts[-1])


def test_an_edit_reaches_the_examples_of_its_conversation_and_no_others(tmp_path: Path) -> None:
    saved = SavedExamples(tmp_path)
    later = saved.save(chat_of("Door?", "4711", "When?", "Monday"))
    saved.save(other := chat_of("Door?", "Red", "When?", "Never"))
    date = saved.dates()[later]
    revision = Revision(before=["Door?", "4711"], after=["Way in?", "Ask"])
    saved.save(chat_of("Way in?", "Ask"), "4711", [revision])
    found = saved.read()
    revised = chat_of("Way in?", "Ask", "When?", "Monday")
    assert list(found.values()) == [revised, other, chat_of("Way in?", "Ask")]
    assert saved.dates()[next(iter(found))] == date

    too_long = Revision(before=["Way in?", "Ask"], after=["Way in?", "a" * (1 << 20)])
    with pytest.raises(UsageError, match="an example has up to"):
        saved.save(chat_of("Way in?", "Knock"), "Ask", [too_long])
    assert saved.read() == found


def test_the_api_key_and_an_allowed_origin_are_not_enough(
    tmp_path: Path, uploaded: list[Any]
) -> None:
    name = SavedExamples(tmp_path).save(new_example(HI, "private"))
    body = {"prompt": HI, "reply": "private", "reviewed": [name]}
    routes = [(verb, path) for path in ("/examples", "/contribution") for verb in ("GET", "POST")]
    key = {"Authorization": "Bearer secret"}

    async def use() -> None:
        async with (
            served(tmp_path, "secret", ["*"]) as url,
            aiohttp.ClientSession(url, headers=key) as http,
        ):
            for headers, status in (
                ({}, 403),
                ({"Origin": "https://site.example"}, 403),
                ({"X-Owner-Token": "secret"}, 403),
                ({"X-Owner-Token": TOKEN}, 200),
            ):
                assert not uploaded
                for verb, path in (*routes, ("DELETE", f"/examples/{name}")):
                    async with http.request(verb, path, json=body, headers=headers) as reply:
                        assert reply.status == status

    run(use())
    assert uploaded == [new_example(HI, "private")]
    assert is_dedicated(tmp_path)


def test_bad_examples_are_refused(tmp_path: Path) -> None:
    async def use() -> None:
        async with (
            served(tmp_path) as url,
            aiohttp.ClientSession(url, headers={"X-Owner-Token": TOKEN}) as http,
        ):
            for body, why in (
                (None, "Invalid JSON"),
                ({"prompt": HI}, "must provide reply"),
                ({"prompt": [], "reply": "a"}, "needs a question"),
                ({"prompt": HI, "reply": " "}, "reply is empty"),
                ({"prompt": HI, "reply": "a", "rejected": "a"}, "are the same"),
                (
                    {"prompt": HI, "reply": "a", "revisions": [{"before": ["a"], "after": []}]},
                    "number of turns",
                ),
            ):
                async with http.post("/examples", json=body) as reply:
                    assert (reply.status, why in await reply.text()) == (400, True)

    run(use())
    assert not SavedExamples(tmp_path).read()


@pytest.mark.more
def test_the_page_contributes_only_what_it_has_shown(tmp_path: Path, uploaded: list[Any]) -> None:
    saved, pair = SavedExamples(tmp_path), new_example(HI, ANSWERS["Hi"], MARKUP)
    late = new_example([{"role": "user", "content": "From a terminal"}], "Yes")

    async def use() -> None:
        async with opened() as (page, _), served(tmp_path) as url:

            async def press(name: str, then_shows: str) -> None:
                await page.get_by_role("button", name=name, exact=True).last.click()
                await page.get_by_text(then_shows).last.wait_for()

            await page.set_viewport_size({"width": 320, "height": 640})
            await page.goto(url)
            await send_message(page, "Hi")
            await page.locator(".feedback").wait_for(state="attached")
            for name in ("Keep", "Compare", "Examples", "Guests"):
                await api.expect(page.get_by_role("button", name=name)).to_have_count(0)

            await page.goto(owner_url(url, TOKEN))
            await press("Keep", "Saved on your machine")
            assert list(saved.read().values()) == [new_example(HI, ANSWERS["Hi"])]
            await press("Compare", "no different reply")
            await press("Edit", "The right reply")
            await page.get_by_label("The right reply").fill(" ")
            await press("Save", "Not saved: the reply is empty")
            await page.get_by_label("The right reply").fill(MARKUP)
            await press("Save", "Saved on your machine")
            assert list(saved.read().values()) == [new_example(HI, MARKUP)]
            saved.save(other := new_example([{"role": "user", "content": "Bye"}], MARKUP))
            await page.reload()
            assert "owner" not in page.url
            await press("Compare", ANSWERS["Hi"])
            await page.screenshot(path=tmp_path / "compare.png")
            await press("This is better", "Saved on your machine")
            assert list(saved.read().values()) == [other, pair]  # which rejects the edited reply

            await press("Examples", "Every present and future member of this swarm")
            await api.expect(page.locator("#examples")).to_contain_text(MARKUP)
            assert await page.locator("img").count() == 0
            assert await page.locator("#examples").evaluate("it => it.scrollWidth") < 320
            await press("Delete", "Contribute 1 example")
            saved.save(late)
            await press("Contribute 1 example", "review them again")
            assert not uploaded
            await press("Contribute 2 examples", "You have contributed 2 examples")

    asyncio.run(use())  # each of the browser's steps has its own deadline
    assert uploaded == [pair, late]


@pytest.mark.more
def test_the_page_withdraws_one_example_or_all(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    saved = SavedExamples(tmp_path)
    prompts = ([{"role": "user", "content": text}] for text in "ab")
    first, _ = shared = [saved.save(new_example(prompt, "Yes")) for prompt in prompts]

    async def last_contribution(session: object, owner: object) -> Any:
        row = {"name": "chat-1", "records": len(shared), "community": "club", "in_mix": True}
        return row | {"examples": shared} if shared else None

    async def take_back(session: object, owner: object, data_dir: Path, ids: Any) -> Any:
        shared[:] = [name for name in shared if ids and name not in ids]
        return {"datasets": []}

    async def contribute(session: object, owner: object, examples: dict[str, Any]) -> Any:
        return {"examples": []}

    for function in (last_contribution, take_back, contribute):
        monkeypatch.setattr(contributing, function.__name__, function)

    async def use() -> None:
        async with opened() as (page, _), served(tmp_path) as url:
            page.on("dialog", lambda dialog: dialog.accept())
            await page.goto(owner_url(url, TOKEN))
            await page.get_by_role("button", name="Examples").click()
            await page.get_by_role("button", name="Withdraw and delete").first.click()
            await page.get_by_text("Withdrawn.").wait_for()
            assert shared == list(saved.read()) == [first]
            await page.get_by_role("button", name="Withdraw all").click()
            await page.get_by_role("button", name="Contribute 1 example").wait_for()
            assert (shared, list(saved.read())) == ([], [first])

    asyncio.run(use())


@pytest.mark.more
def test_the_page_withdraws_the_old_text_of_an_edit_only_if_asked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, uploaded: list[Any]
) -> None:
    edited, asked = SavedExamples(tmp_path).save(new_example(HI, "Sundays")), []

    async def last_contribution(session: object, owner: object) -> Any:
        return {"name": "chat-1", "records": 1, "community": "club", "examples": ["0" * 32]}

    async def take_back_earlier(session: object, owner: object, folder: Path, examples: Any) -> Any:
        asked.append(list(examples))
        return {"datasets": []}

    for function in (last_contribution, take_back_earlier):
        monkeypatch.setattr(contributing, function.__name__, function)

    async def use() -> None:
        async with opened() as (page, _), served(tmp_path) as url:
            await page.goto(owner_url(url, TOKEN))
            for is_checked in (False, True):
                await page.get_by_role("button", name="Examples").click()
                await page.get_by_label("can then no longer roll back").set_checked(is_checked)
                await page.get_by_role("button", name="Contribute 1 example").click()
                await page.get_by_text("To train on them").wait_for()
                assert asked == [[edited]] * is_checked
                await page.keyboard.press("Escape")

    asyncio.run(use())
    assert len(uploaded) == 2


@pytest.mark.more
def test_conversation_and_system_prompt_survive_a_reload_and_are_saved(tmp_path: Path) -> None:
    prompt = [{"role": "system", "content": MARKUP}, *HI]

    async def use() -> None:
        async with opened() as (page, _), served(tmp_path) as url:

            async def messages_sent() -> Any:
                async with page.expect_request("**/chat/completions") as request:
                    await send_message(page, "Hi")
                await page.get_by_role("button", name="Send").wait_for()
                return (await request.value).post_data_json["messages"]

            await page.set_viewport_size({"width": 320, "height": 640})
            await page.goto(owner_url(url, TOKEN))
            summary = page.locator("#settings summary")
            editor = page.get_by_label("System prompt")
            await summary.click()
            await editor.fill(MARKUP)
            await page.get_by_role("button", name="New chat").click()
            assert await messages_sent() == prompt

            await page.reload()
            await api.expect(page.locator("#talk p")).to_have_text(["Hi", ANSWERS["Hi"]])
            await api.expect(editor).to_have_value(MARKUP)
            await api.expect(summary).to_contain_text(MARKUP)
            assert await page.evaluate("document.documentElement.scrollWidth") == 320
            await summary.click()
            await editor.fill(" ")
            reply = {"role": "assistant", "content": ANSWERS["Hi"]}
            assert await messages_sent() == [*HI, reply, *HI]
            await page.get_by_role("button", name="Keep").first.click()
            await page.get_by_text("Saved on your machine").wait_for()
            await page.get_by_role("button", name="New chat").click()
            await page.reload()
            await api.expect(page.locator("#talk p")).to_have_count(0)

    asyncio.run(use())
    # The example has the system prompt of its reply, although that was cleared since.
    assert list(SavedExamples(tmp_path).read().values()) == [new_example(prompt, ANSWERS["Hi"])]


@pytest.mark.more
def test_the_page_teaches_no_reply_that_was_cut_off_or_corrected(tmp_path: Path) -> None:
    saved = SavedExamples(tmp_path)

    async def use() -> None:
        async with opened() as (page, _), served(tmp_path) as url:

            async def cut_next_reply_at(tokens: int) -> None:
                async def limit(route: Any) -> None:
                    body = route.request.post_data_json | {"max_tokens": tokens}
                    await route.continue_(post_data=json.dumps(body))

                await page.route("**/chat/completions", limit, times=1)

            async def press(name: str, then_shows: str) -> None:
                await page.get_by_role("button", name=name, exact=True, disabled=False).click()
                await page.get_by_text(then_shows).wait_for()

            await page.goto(owner_url(url, TOKEN))
            await cut_next_reply_at(2)
            await send_message(page, "Hi")
            await page.get_by_text("This reply was cut off.").wait_for()
            await page.reload()
            await press("Keep", "Not saved")
            await press("Edit", "The right reply")
            await press("Save", "Not saved")
            await press("Cancel", "This reply was cut off.")
            await cut_next_reply_at(3)
            await press("Compare", "cannot be the better one")
            await api.expect(page.locator(".candidates button:disabled")).to_have_count(2)
            await press("Cancel", "This reply was cut off.")
            assert not saved.read()

            await press("Compare", "cannot be the better one")
            await press("This is better", "Saved on your machine")
            assert [*saved.read().values()] == [new_example(HI, ANSWERS["Hi"], ANSWERS["Hi"][:2])]
            await press("Edit", "The right reply")
            await page.get_by_label("The right reply").fill("Good day")
            await press("Save", "Saved on your machine")

    asyncio.run(use())
    assert list(saved.read().values()) == [new_example(HI, "Good day")]


async def correct(page: api.Page, at: int, reply: str) -> None:
    panel = page.locator(".feedback").nth(at)
    await panel.get_by_role("button", name="Edit").click()
    await panel.get_by_label("The right reply").fill(reply)
    await panel.get_by_role("button", name="Save").dblclick()
    await panel.get_by_text("Saved on your machine").wait_for()


@pytest.mark.more
def test_examples_follow_their_chat_and_can_be_edited_and_restored(
    tmp_path: Path, uploaded: list[Any]
) -> None:
    saved = SavedExamples(tmp_path)

    async def use() -> None:
        async with opened() as (page, _), served(tmp_path) as url:
            await page.goto(owner_url(url, TOKEN))
            for count in (1, 2):
                await send_message(page, "Hi")
                await api.expect(page.locator(".feedback")).to_have_count(count)
            await correct(page, 0, "Code 4711")
            await correct(page, 1, "Mondays")
            await correct(page, 0, "Ask Ann")
            expected = [chat_of("Hi", "Ask Ann", "Hi", "Mondays"), chat_of("Hi", "Ask Ann")]
            assert list(saved.read().values()) == expected
            await page.get_by_role("button", name="New chat").click()
            await page.get_by_role("button", name="Hi", exact=True).click()
            await correct(page, 1, "Fridays")
            await page.get_by_role("button", name="New chat").click()

            await page.set_viewport_size({"width": 375, "height": 667})
            await page.get_by_role("button", name="Examples").click()
            await page.get_by_role("button", name="Contribute 2 examples").wait_for()
            newest, dates = page.locator("#examples .card").first, saved.dates()
            await api.expect(newest).to_be_in_viewport(ratio=1)
            await newest.get_by_role("button", name="Delete").dblclick()
            await page.get_by_role("button", name="Contribute 1 example").wait_for()
            await newest.get_by_role("button", name="Undo").click()
            await page.get_by_role("button", name="Contribute 2 examples").wait_for()
            assert saved.dates() == dates

            await newest.get_by_role("button", name="Edit").click()
            await newest.get_by_label("You").first.fill("Hello")
            await page.reload()
            await page.get_by_role("button", name="Examples").click()
            await page.get_by_role("button", name="Contribute 2 examples").click()
            await page.get_by_text("Save or cancel your edit first").wait_for()
            await newest.get_by_label("Reply").fill("Sundays")
            await newest.get_by_role("button", name="Save").click()
            await newest.get_by_role("button", name="Open chat").click()
            shown = ["Hello", "Ask Ann", "Hi", "Sundays"]
            await api.expect(page.locator(".user, .assistant")).to_have_text(shown)
            await page.get_by_role("button", name="Examples").click()
            await page.get_by_role("button", name="Contribute 2 examples").click()
            await page.get_by_text("You have contributed 2 examples").wait_for()

    asyncio.run(use())
    assert uploaded == [chat_of("Hello", "Ask Ann"), chat_of("Hello", "Ask Ann", "Hi", "Sundays")]


@pytest.mark.more
def test_nothing_that_was_typed_is_lost(tmp_path: Path) -> None:
    async def use() -> None:
        async with opened() as (page, _), served(tmp_path) as url:
            box, editor = page.get_by_label("Message"), page.get_by_label("The right reply")
            replies, titles = page.locator(".assistant"), page.locator("#conversations .title")
            held: asyncio.Queue[api.Route] = asyncio.Queue()

            async def press(name: str) -> None:
                await page.get_by_role("button", name=name, exact=True).last.click()

            async def hold_next_request() -> None:
                await page.route("**/chat/completions", lambda route: held.put(route), times=1)

            # A question outlasts a reload before its reply, and a double click does not stop that.
            await page.goto(owner_url(url, TOKEN))
            await hold_next_request()
            await send_message(page, "Hi")
            await held.get()
            await page.reload()
            await api.expect(box).to_have_value("Hi")
            await hold_next_request()
            await page.get_by_role("button", name="Send").dblclick()

            # Its reply comes while another chat is open, and its own is being renamed.
            await press("New chat")
            await api.expect(box).to_have_value("")
            await box.fill("For later")
            await titles.hover()
            await press("Rename chat")
            await page.get_by_label("Name of the chat").fill("Club")
            await (await held.get()).continue_()
            await page.get_by_text("The model has replied.").wait_for()
            await page.keyboard.press("Enter")
            await press("Club")
            await api.expect(replies).to_have_text([ANSWERS["Hi"]])
            await api.expect(box).to_have_value("")
            await send_message(page, "Hi")
            await api.expect(page.locator(".feedback")).to_have_count(2)

            # Half a correction outlasts another chat, a retry, another tab and a reload.
            await page.get_by_role("button", name="Edit", exact=True).first.click()
            await editor.fill("Half of")
            await press("New chat")
            await api.expect(box).to_have_value("For later")
            await press("Club")
            async with page.expect_request("**/chat/completions"):
                await press("Retry")
            await api.expect(page.locator(".feedback")).to_have_count(2)
            other_tab = await page.context.new_page()
            await other_tab.goto(url)
            await other_tab.get_by_role("button", name="Rename chat").click()
            await other_tab.get_by_label("Name of the chat").fill("Chess")
            await other_tab.keyboard.press("Enter")
            await api.expect(titles).to_have_text(["Chess"])
            await other_tab.close()
            await page.reload()
            await api.expect(editor).to_have_value("Half of")
            await press("Cancel")

            # A fragment replaces no reply, and no retry replaces one that was written by hand.
            await correct(page, 1, "By hand")
            await page.evaluate(STALL_NEXT_REPLY)
            await press("Retry")
            await api.expect(replies.last).to_have_text("Fragment")
            await press("Stop")
            await api.expect(replies).to_have_text([ANSWERS["Hi"], "By hand"])
            await press("Retry")
            await api.expect(titles).to_have_text(["Branch: Hi", "Chess"])
            await press("Chess")
            await api.expect(replies).to_have_text([ANSWERS["Hi"], "By hand"])

    asyncio.run(use())
