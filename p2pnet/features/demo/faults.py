"""What the demo and tests do with a node of `join --faults`: stop it in a step, or have it lie."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from p2pnet.vnode.hosting.breakpoints import Breakpoints


class Faults(Breakpoints):
    """Breakpoints that can be armed, of a host that can be told to lie."""

    def __init__(self, emit: Callable[..., None]) -> None:
        super().__init__(True, emit)
        self._lie = "", 0

    def make_runner(self, *args: Any) -> Any:
        """What computes VNodes here. Loads torch."""
        from p2pnet.features.demo.faulty_hosts import lying

        return lying(lambda: self._lie)(*args)

    def tell(self, lie: str, from_step: int) -> None:
        """This host tells a lie from a step on; "": it is honest again. Raises UsageError."""
        from p2pnet.features.demo.faulty_hosts import check_lie

        if lie:
            check_lie(lie)
        self._lie = lie, from_step
