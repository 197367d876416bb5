"""Gets a new network's states to a peer with few bytes: by reference, as a patch, or whole."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from p2pnet.base.keys import short
from p2pnet.client.session import Session
from p2pnet.errors import RefusedError, RemoteError
from p2pnet.hops.refusals import BAD_REQUEST, STATE_LOST
from p2pnet.records.manifest import network_id_of
from p2pnet.storage.delta_store import CHAIN_MAX
from p2pnet.storage.patches import fetch_patch, is_worth_sending, probe
from p2pnet.storage.transfers import CHUNK_BYTES, transfer_s
from p2pnet.v1.common_pb2 import BlobRef, Signed

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class LazyState:
    """A community's state whose digest is known, so that it is read only if a peer needs it whole.

    Attributes:
        delta: returns its base and its patch, if it has any.
    """

    ref: BlobRef
    read: Callable[[], Awaitable[bytes]]
    delta: Callable[[], Awaitable[Delta | None]]


class Delta(NamedTuple):
    """What a state can be merged from."""

    base: LazyState
    patch: bytes


def held_state(session: Session, ref: BlobRef, holders: Sequence[str]) -> LazyState:
    """A state that some of `holders` have, who are or were trusted nodes."""
    ref = BlobRef(digest=ref.digest, size_bytes=ref.size_bytes, holders=holders)

    async def delta() -> Delta | None:
        for holder in holders:
            try:
                if (offer := await probe(session, holder, ref)) is not None:
                    patch = await fetch_patch(session, offer, ref)
                    return Delta(held_state(session, offer.base, holders), patch)
            except RemoteError as error:
                logger.info("peer %s sends no patch for a state: %s", short(holder), error)
        return None

    return LazyState(ref, partial(session.fetch, ref, ""), delta)


class StateUpload:
    """Stores states for a network that is not submitted yet.

    Args:
        guarded: the owner restricts who may download the states.
    """

    def __init__(self, session: Session, manifest: Signed, *, guarded: bool) -> None:
        self._session, self._network_id = session, network_id_of(manifest)
        self._guard = manifest if guarded else None
        self._cannot_merge: set[str] = set()  # peers that have refused a patch

    async def send(self, holder: str, ref: BlobRef, data: bytes) -> None:
        """Uploads a whole state, unless the peer has it, as after an interrupted import.

        Raises the errors of `put_blob`.
        """
        is_small = ref.size_bytes <= CHUNK_BYTES  # sending it is as fast as asking
        if self._guard is not None or is_small or not await self._holds(holder, ref):
            await self._session.put_blob(
                holder,
                data,
                network_id=self._network_id,
                timeout_s=transfer_s(len(data)),
                digest=ref.digest,
                guard=self._guard,
                provisional=True,
            )

    async def offer(self, holder: str, state: LazyState, depth: int = 0) -> bool:
        """Has a peer keep a state that it has or can merge; False if it needs the whole state."""
        try:
            if await self._holds(holder, _without_holders(state.ref)):
                return True
            if holder in self._cannot_merge or depth >= CHAIN_MAX:
                return False
            delta = await state.delta()
            if delta is None or not is_worth_sending(len(delta.patch), state.ref.size_bytes):
                return False
            await self._send_delta(holder, state.ref, delta, depth)
        except RemoteError as error:
            logger.info("peer %s gets a whole state instead of a patch: %s", short(holder), error)
            if isinstance(error, RefusedError) and error.code == BAD_REQUEST:
                self._cannot_merge.add(holder)
            return False
        return True

    async def _send_delta(self, holder: str, ref: BlobRef, delta: Delta, depth: int) -> None:
        """A trusted node that lacks the base gets that first, since other releases share it."""
        base = delta.base
        put_patch = partial(
            self._session.put_patch,
            holder,
            ref,
            base.ref.digest,
            delta.patch,
            network_id=self._network_id,
            guard=self._guard,
        )
        try:
            await put_patch()
        except RefusedError as error:
            if error.code != STATE_LOST:
                raise
            if not await self.offer(holder, base, depth + 1):
                await self.send(holder, _without_holders(base.ref), await base.read())
            await put_patch()

    async def _holds(self, holder: str, ref: BlobRef) -> bool:
        return await self._session.has_blob(
            holder, ref, network_id=self._network_id, guard=self._guard, provisional=True
        )


def _without_holders(ref: BlobRef) -> BlobRef:
    return BlobRef(digest=ref.digest, size_bytes=ref.size_bytes)
