"""Downloads a commit's weights a few VNodes at a time."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Awaitable, Callable, Iterable
from itertools import chain
from typing import Self

from p2pnet.client.release_checks import check_one_step
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.compute.state import view_state
from p2pnet.compute.stored_weights import (
    StoredWeight,
    hash_states,
    in_order_of_names,
    stored_weights,
)
from p2pnet.log.frozen import States


class WeightStream:
    """Yields the weights of each of `groups`, by VNODE.NAME, and computes their model digest.

    A VNode is in the same group as its adapter.

    Args:
        fetch: returns a VNode's state.

    Raises:
        ForgedError: the states are from different steps.
    """

    def __init__(self, vnodes: Iterable[str], fetch: Callable[[str], Awaitable[bytes]]) -> None:
        self.groups = in_order_of_names(vnodes)
        self._fetch, self._digest = fetch, hashlib.sha256()
        self._left, self._steps = iter(self.groups), set[int]()

    @classmethod
    def of(cls, session: Session, network: NetworkInfo, states: States) -> Self:
        return cls(states, lambda vnode: session.fetch(states[vnode], network.state_url))

    def again(self) -> Self:
        """Another stream of the same weights, from their beginning."""
        return type(self)(chain.from_iterable(self.groups), self._fetch)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> dict[str, StoredWeight]:
        if (group := next(self._left, None)) is None:
            raise StopAsyncIteration
        states = {vnode: await self._fetch(vnode) for vnode in group}
        self._steps |= await asyncio.to_thread(hash_states, self._digest, states)
        check_one_step(self._steps)
        weights: dict[str, StoredWeight] = {}
        for vnode, state in states.items():
            weights |= stored_weights(vnode, view_state(state)[0])
        return weights

    async def digest(self) -> str:
        """Reads the remaining weights, and returns the digest of all."""
        async for weights in self:
            weights.clear()  # before the next ones arrive
        return self._digest.hexdigest()
