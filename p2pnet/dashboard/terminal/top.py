"""`p2pnet top`: the swarm in a terminal. The only module that uses textual."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any, ClassVar

from rich.text import Text
from textual.app import App, ComposeResult
from textual.binding import Binding, BindingType
from textual.containers import VerticalScroll
from textual.screen import ModalScreen
from textual.widgets import Footer, Label, Static, Tree
from textual.widgets.tree import TreeNode

from p2pnet.base.text import printable
from p2pnet.dashboard.terminal import swarm
from p2pnet.errors import P2PNetError

Views = Callable[[], AsyncGenerator[Mapping[str, Any], None]]
Explain = Callable[[str], Awaitable[Mapping[str, Any]]]

FRAME_S = 0.2  # the minimum time between redraws

Place = tuple[str, str]
"""A network's id and a VNode; the VNode is "" for the network's own line and its remarks."""

NEXT = Binding("tab", "app.focus_next", "Next pane")


class Networks(Tree[Place]):
    """A tree of networks, each with its remarks and VNodes."""

    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("up", "cursor_up", "Select", key_display="↑↓"),
        Binding("enter", "select_cursor", "Open"),
        NEXT,
    ]

    def __init__(self) -> None:
        super().__init__("", id="networks")
        self.show_root, self.guide_depth = False, 2
        self.border_title = "Networks"
        self._shown: dict[str, TreeNode[Place]] = {}

    def draw(self, networks: Sequence[swarm.Network]) -> None:
        """Updates only the lines that changed, so that the selection is preserved."""
        for gone in self._shown.keys() - {network.network_id for network in networks}:
            self._shown.pop(gone).remove()
        order = [network.network_id for network in networks]
        chosen = None if self.cursor_node is None else self.cursor_node.data
        if is_moved := [key for key in order if key in self._shown] != [*self._shown]:
            self.root.remove_children()
            self._shown.clear()
        for network in networks:
            node = self._shown.get(network.network_id)
            if node is None:
                node = self.root.add(_text(network.line), (network.network_id, ""), expand=True)
                self._shown[network.network_id] = node
                for vnode, text in network.vnodes.items():
                    node.add_leaf(_text(text), (network.network_id, vnode))
            _relabel(node, network.line)
            while len(node.children) > len(network.remarks) + len(network.vnodes):
                node.children[0].remove()
            while len(node.children) < len(network.remarks) + len(network.vnodes):
                node.add_leaf(_text("…"), (network.network_id, ""), before=0)
            for child, text in zip(
                node.children, (*network.remarks, *network.vnodes.values()), strict=True
            ):
                _relabel(child, text)
        if is_moved and chosen is not None and chosen[0] in self._shown:
            node = self._shown[chosen[0]]
            node = next((leaf for leaf in node.children if leaf.data == chosen), node)
            # the node has no line until the refresh
            self.call_after_refresh(self.move_cursor, node)


def _relabel(node: TreeNode[Place], text: str) -> None:
    if node.label != (label := _text(text)):
        node.set_label(label)


def _text(text: str) -> Text:
    """Wraps untrusted text so that it is neither parsed as markup nor controls the terminal."""
    return Text(printable(text))


class Part(VerticalScroll):
    """A scrollable pane of lines."""

    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("up", "scroll_up", "Scroll", key_display="↑↓"),
        NEXT,
    ]

    def __init__(self, title: str, name: str = "") -> None:
        self._lines = Static("", markup=False)
        super().__init__(self._lines, id=name or title.lower())
        self.border_title = Text(title).markup

    def draw(self, lines: Sequence[str]) -> None:
        """Replaces the lines."""
        self._lines.update("\n".join(map(printable, lines)))


class History(ModalScreen[None]):
    """A dialog with a VNode's history from the signed log."""

    BINDINGS: ClassVar[list[BindingType]] = [Binding("escape,enter", "dismiss", "Close")]

    def __init__(self, title: str, ask: Callable[[], Awaitable[Mapping[str, Any]]]) -> None:
        super().__init__()
        self._title = title
        self._ask = ask

    def compose(self) -> ComposeResult:
        yield Part(self._title, "history")
        yield Footer()

    async def on_mount(self) -> None:
        """Reads the log, which may take seconds."""
        self.run_worker(self._read())

    async def _read(self) -> None:
        part = self.query_one(Part)
        part.draw(["Reading the log…"])
        try:
            part.draw(swarm.history(await self._ask()))
        except (P2PNetError, TimeoutError) as error:
            part.draw([f"The log cannot be read: {str(error) or 'no peer answered'}"])


class Top(App[None]):
    """The `top` application.

    Args:
        views: see `Watcher.views`.
        explain: returns the history of NETWORK/VNODE (see `history_of`); raises P2PNetError.
    """

    CSS = """
    #about { padding: 0 1; }
    Networks, Part {
        height: 1fr; padding: 0 1; background: $background; scrollbar-size-vertical: 1;
        border: none; border-top: solid $foreground 50%; border-title-color: $foreground;
        border-title-style: bold;
    }
    Networks { height: 2fr; }
    Networks:focus, Part:focus { background: $background; border-top: heavy $primary; }
    #members Static { text-wrap: nowrap; text-overflow: ellipsis; }
    History { align: center middle; }
    History Part, History Part:focus { width: 90%; height: 80%; border: round $primary; }
    """
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("q", "quit", "Quit", priority=True),
        Binding("ctrl+c", "quit", show=False, priority=True),
    ]
    ENABLE_COMMAND_PALETTE = False

    def __init__(self, views: Views, explain: Explain) -> None:
        super().__init__(ansi_color=True)
        self.theme = "ansi-dark"  # the terminal's own colours; none with NO_COLOR
        self._views = views
        self._explain = explain
        self._view: Mapping[str, Any] = {}
        self._changed = False

    def compose(self) -> ComposeResult:
        yield Label("", id="about", markup=False)
        yield Networks()
        yield Part("Members")
        yield Part("Events")
        yield Footer()

    def on_mount(self) -> None:
        """Starts following the view model."""
        self.run_worker(self._follow())
        self.set_interval(FRAME_S, self._draw)

    async def _follow(self) -> None:
        async for view in self._views():
            self._view, self._changed = view, True

    def _draw(self) -> None:
        if not self._changed:
            return
        self._changed, view = False, self._view
        self.query_one("#about", Label).update(swarm.headline(view))
        self.query_one(Networks).draw(swarm.networks(view))
        self.query_one("#members", Part).draw(swarm.members(view))
        self.query_one("#events", Part).draw(swarm.events(view))

    def on_tree_node_selected(self, event: Tree.NodeSelected[Place]) -> None:
        """Enter on a VNode opens its history."""
        network_id, vnode = event.node.data or ("", "")
        if vnode:
            name = self._view[f"network/{network_id}"]["name"]
            ask = partial(self._explain, f"{network_id}/{vnode}")
            self.push_screen(History(f"{name}/{vnode}", ask))
