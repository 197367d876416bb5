"""The interface of the status rows that `p2pnet join` shows in a terminal."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path


class LiveView:
    """Status rows below the messages, at the bottom of the terminal. This base class shows none."""

    def begin(self, socket: Path, peer_id: str) -> None:
        """Starts showing the status of the node that has this control socket and peer id."""

    def show_community(self, rows: Sequence[tuple[str, str]]) -> bool:
        """Replaces the rows about the community. Returns whether it shows rows. Thread-safe."""
        return False

    def end(self) -> None:
        """Stops updating the rows, and leaves them on the screen."""

    def close(self) -> None:
        """Stops querying the node."""
