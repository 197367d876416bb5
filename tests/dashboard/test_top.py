"""`p2pnet top` under textual's test pilot: the selection is stable, and peers' text is inert."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Mapping
from typing import Any

import pytest
from sample_view_model import NET, VIEW, A, B, event
from textual.pilot import Pilot
from textual.widgets import Static

from p2pnet.dashboard.terminal.top import Networks, Part, Top
from p2pnet.errors import UnreachableError

pytestmark = pytest.mark.runs_on("asyncio", limit_s=60)

EVIL = "[bold red]it[/] \x1b[31mhas\x07 a name\n"


class Source:
    """Supplies the app with view models and histories."""

    def __init__(self) -> None:
        self._views: asyncio.Queue[Mapping[str, Any]] = asyncio.Queue()
        self.asked: list[str] = []
        self.problem = ""

    async def views(self) -> AsyncGenerator[Mapping[str, Any], None]:
        """See `Watcher`."""
        while True:
            yield await self._views.get()

    async def explain(self, of: str) -> Mapping[str, Any]:
        """See `history_of`."""
        self.asked.append(of)
        if self.problem:
            raise UnreachableError(self.problem)
        return {"rows": [{"epoch": 1, "what": EVIL, "by": "…y", "commits": 0}]}

    async def show(self, pilot: Pilot[None], view_model: Mapping[str, Any], shown: str) -> None:
        """Shows a view model, and waits until the given text appears."""
        self._views.put_nowait(view_model)
        while shown not in text_of(pilot):
            await pilot.pause(0.02)


def text_of(pilot: Pilot[None]) -> str:
    """All lines of the app."""
    screen = pilot.app.screen
    lines = [str(static.visual) for static in screen.query(Static)]
    for tree in screen.query(Networks):
        for network in tree.root.children:
            lines += [str(network.label), *(str(child.label) for child in network.children)]
    return "\n".join(lines)


async def test_arrows_select_and_enter_opens_a_history() -> None:
    source = Source()
    async with Top(source.views, source.explain).run_test(size=(80, 24)) as pilot:
        await source.show(pilot, VIEW, "digits")
        tree = pilot.app.query_one(Networks)
        await pilot.press(*["down"] * 5)
        assert tree.cursor_node is not None
        assert tree.cursor_node.data == (NET, "fc1")

        moved = {**VIEW[f"network/{NET}"], "hosts": {"fc1": [B]}, "step": 1205, "detail": ""}
        await source.show(pilot, {**VIEW, f"network/{NET}": moved}, "step 1,205")
        assert "fc1   …BBBBBBBB" in str(tree.cursor_node.label)
        await pilot.press("enter")
        while "claim 1, by …y" not in text_of(pilot):
            await pilot.pause(0.02)
        assert source.asked == [f"{NET}/fc1"]
        assert pilot.app.screen.query_one(Part).border_title == "digits/fc1"

        source.problem = "no keeper answers"
        await pilot.press("escape", "enter")
        while "The log cannot be read: no keeper answers" not in text_of(pilot):
            await pilot.pause(0.02)
        await pilot.press("escape", "up", "up", "up", "up", "enter")  # collapses the network
        assert not tree.root.children[0].is_expanded
        assert len(source.asked) == 2
        await pilot.press("q")
    assert not pilot.app.is_running


async def test_a_network_in_training_moves_up_and_stays_selected() -> None:
    source = Source()
    rest = {"graph": [{"id": "fc", "type": "Linear"}], "steps": []}
    parts = {f"{part}/other": value for part, value in rest.items()}
    other = {**VIEW[f"network/{NET}"], "id": "other", "name": "other", "hosts": {}}
    ready = {**VIEW, **parts, "network/other": {**other, "state": "ready"}}
    ready["networks"] = [NET, "other"]
    async with Top(source.views, source.explain).run_test(size=(80, 24)) as pilot:
        await source.show(pilot, ready, "other  ready")
        tree = pilot.app.query_one(Networks)
        await pilot.press(*["down"] * 5)
        assert tree.cursor_node is not None
        assert tree.cursor_node.data == (NET, "fc1")
        stopped = {**VIEW[f"network/{NET}"], "state": "ready"}
        await source.show(
            pilot, {**ready, "network/other": other, f"network/{NET}": stopped}, "other  training"
        )
        assert [child.data for child in tree.root.children] == [("other", ""), (NET, "")]
        while tree.cursor_node is None or tree.cursor_node.data != (NET, "fc1"):
            await pilot.pause(0.02)


async def test_networks_come_and_go() -> None:
    source = Source()
    async with Top(source.views, source.explain).run_test(size=(40, 10)) as pilot:
        await source.show(pilot, VIEW, "digits")
        await source.show(pilot, {**VIEW, "networks": [], "trouble": "gone"}, "does not answer")
        assert "digits" not in text_of(pilot)
        await source.show(pilot, VIEW, "digits")
        await pilot.press("ctrl+c")
    assert not pilot.app.is_running


async def test_text_from_peers_is_neither_markup_nor_controls_the_terminal() -> None:
    source = Source()
    network = {**VIEW[f"network/{NET}"], "detail": EVIL, "state": EVIL}
    view_model = {**VIEW, "events": [event(1, EVIL)], f"network/{NET}": network}
    async with Top(source.views, source.explain).run_test(size=(120, 40)) as pilot:
        await source.show(pilot, view_model, "[bold red]it[/]  [31mhas  a name")
        shown = text_of(pilot)
        assert shown.count("[bold red]it[/]") == 3
        assert not {"\x1b", "\x07"} & set(shown)
        drawn = pilot.app.export_screenshot()
        assert drawn.count("[bold&#160;red]it[/]&#160;&#160;[31mhas") == 3


async def test_a_failed_orchestrator_is_marked_in_text() -> None:
    source = Source()
    members = [{**row, "state": "failed"} if row["id"] == A else row for row in VIEW["members"]]
    async with Top(source.views, source.explain).run_test(size=(80, 24)) as pilot:
        await source.show(pilot, VIEW, "Orchestrated by …AAAAAAAA; committed")
        await source.show(pilot, {**VIEW, "members": members}, "…AAAAAAAA, which is gone")
