"""Hands snapshots of VNode states from a compute worker to the tasks that request them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection

from p2pnet.base.tasks import fail
from p2pnet.errors import P2PNetError

States = dict[str, bytes]  # by VNode, as safetensors


class StateSnapshots:
    """The state snapshots of some VNodes. Used on the gRPC thread.

    `kept`: how many snapshots are retained, because training continues before they are requested.
    """

    def __init__(self, vnodes: tuple[str, ...], *, kept: int) -> None:
        self._vnodes = vnodes
        self._kept_max = kept
        self._kept: dict[int, States] = {}
        # By step: the requested VNodes, and the future that their requesters await.
        self._wanted: dict[int, tuple[dict[str, None], asyncio.Future[States]]] = {}

    async def after(self, step: int, vnodes: Collection[str], ask: Callable[[], None]) -> States:
        """Waits for the states after a step, of at least these VNodes. `ask` triggers the save.

        Raises:
            P2PNetError: the states cannot be saved.
        """
        while True:
            if (kept := self._kept.get(step)) is not None:
                return kept
            if step not in self._wanted:
                ask()
                done: asyncio.Future[States] = asyncio.get_running_loop().create_future()
                self._wanted[step] = {}, done
            of, done = self._wanted[step]
            of.update(dict.fromkeys(vnodes))
            states = await asyncio.shield(done)
            # otherwise the save started before this request
            if all(vnode in states for vnode in vnodes):
                return states

    def wanted(self, step: int) -> tuple[str, ...]:
        """Returns the VNodes to save after a step, and evicts old snapshots to make room."""
        if self._kept_max or step not in self._wanted:
            for old in sorted(self._kept)[: len(self._kept) + 1 - self._kept_max]:
                del self._kept[old]
            return self._vnodes
        return tuple(self._wanted[step][0])

    def put(self, step: int, states: States) -> None:
        """Delivers the saved states."""
        if self._kept_max:
            self._kept[step] = states
        if step in self._wanted:
            self._wanted.pop(step)[1].set_result(states)

    def failed(self, step: int, error: P2PNetError) -> None:
        """Fails the requests for a step's states."""
        if step in self._wanted:
            fail(self._wanted.pop(step)[1], error)

    def end(self, error: P2PNetError) -> None:
        """Fails all pending requests."""
        for step in list(self._wanted):
            self.failed(step, error)
