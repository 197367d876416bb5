"""Shares frozen weights between the networks on a host, such as a model and its adapters."""

from __future__ import annotations

import weakref
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from p2pnet.vnode.training.component import Component
    from p2pnet.vnode.training.stage_runner import StageRunner

    _Users = weakref.WeakKeyDictionary[Component, weakref.ref[StageRunner]]


class SharedWeights:
    """The loaded components by `sharing_key` and device, held weakly. Used in a compute worker."""

    def __init__(self) -> None:
        self._users: dict[tuple[bytes, str], _Users] = {}

    def do_share(self, runner: StageRunner, vnode: str, key: bytes) -> bool:
        """Gives a runner's VNode the weights that are loaded already; False if there are none."""
        for other in self._users.get((key, runner.device), ()):
            if other.is_exact or not runner.graph.trainable:
                runner.do_make_like(vnode, other)
                self._users[key, runner.device][runner.component(vnode)] = weakref.ref(runner)
                return True
        return False

    def do_make(self, runner: StageRunner, vnode: str, key: bytes, state: bytes) -> int:
        """Like `ComponentStates.do_make`, unless the weights are loaded already.

        Inference may hold weights with a loss that training cannot accept. Its components then
        switch to the new ones, with which they compute the same.
        """
        if self.do_share(runner, vnode, key):
            return 0
        if step := runner.do_make(vnode, state):
            return step  # not a frozen state; the caller refuses it
        made = runner.component(vnode)
        self._users = {known: users for known, users in self._users.items() if users}
        users = self._users.setdefault((key, runner.device), weakref.WeakKeyDictionary())
        for component, owner in list(users.items()):
            component.adopt(made)
            if (other := owner()) is not None:
                other.do_recompile(vnode)
        users[made] = weakref.ref(runner)
        return 0
