"""The states after steps, between who asks for them and the compute thread."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection

from p2pnet.errors import P2PNetError

States = dict[str, bytes]  # by VNode, as safetensors


class StateSnapshots:
    """The states of some VNodes. Lives on the gRPC thread.

    `kept`: of so many steps they stay here, as steps go on before somebody asks for them.
    """

    def __init__(self, vnodes: tuple[str, ...], *, kept: int) -> None:
        self._vnodes = vnodes
        self._kept_max = kept
        self._kept: dict[int, States] = {}
        # By step: of which VNodes, and who waits for them.
        self._wanted: dict[int, tuple[dict[str, None], asyncio.Future[States]]] = {}

    async def after(self, step: int, vnodes: Collection[str], ask: Callable[[], None]) -> States:
        """Waits for the states after a step, of these VNodes at least; `ask` has them saved.

        Raises:
            P2PNetError: there are none.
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
            if all(vnode in states for vnode in vnodes):  # else it had begun without them
                return states

    def wanted(self, step: int) -> tuple[str, ...]:
        """Whose states to save after a step; makes room for them."""
        if self._kept_max or step not in self._wanted:
            for old in sorted(self._kept)[: len(self._kept) + 1 - self._kept_max]:
                del self._kept[old]
            return self._vnodes
        return tuple(self._wanted[step][0])

    def put(self, step: int, states: States) -> None:
        """They are saved."""
        if self._kept_max:
            self._kept[step] = states
        if step in self._wanted:
            self._wanted.pop(step)[1].set_result(states)

    def failed(self, step: int, error: P2PNetError) -> None:
        """They cannot be saved."""
        if step in self._wanted:
            done = self._wanted.pop(step)[1]
            done.set_exception(error)
            done.exception()  # marks it as retrieved: nobody may wait for it any more

    def end(self, error: P2PNetError) -> None:
        """There will be none."""
        for step in list(self._wanted):
            self.failed(step, error)
