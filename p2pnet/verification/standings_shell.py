"""Keeps a trusted node's `Standings` in a file, and in step with the other trusted nodes'."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from pathlib import Path

from p2pnet.base.clock import wall_ms
from p2pnet.base.keys import short
from p2pnet.base.tasks import wait_until_set
from p2pnet.base.versioned_files import MessageFormat
from p2pnet.errors import LocalError, MalformedError, P2PNetError, RefusedError
from p2pnet.hops.peers import Peers
from p2pnet.hops.refusals import NOT_GRANTED, raise_refusal
from p2pnet.v1.orchestrator_pb2 import StandingsReply, StandingsRequest, StoredStandings
from p2pnet.verification.reputation_file import SavedFile
from p2pnet.verification.standings import Standings

logger = logging.getLogger(__name__)

EXCHANGE_EVERY_S = 30.0  # and after every change
EXCHANGE_TIMEOUT_S = 10.0
_FORMAT = MessageFormat(StoredStandings, b"stnd", version=1, bytes_max=4 << 20)


class ReplicatedStandings:
    """This node's replica of its community's standings. Runs on the gRPC thread.

    Args:
        path: the file; None keeps them only in memory.
    """

    def __init__(self, swarm: Peers, path: Path | None) -> None:
        self.table = Standings(wall_ms)
        self._swarm = swarm
        self._community_id = ""
        self._file = SavedFile(path, self._sealed, "a restart would lose the volunteers' standings")
        self._changed = asyncio.Event()
        try:
            if (kept := _FORMAT.read(path)) is not None:
                self.table.merge(kept.entries)
                self._community_id, self._file.written = kept.community, _FORMAT.seal(kept)
        except (LocalError, MalformedError) as error:
            logger.warning("ignoring %s; other trusted nodes may restore it: %s", path, error)
        self._follow_community()
        self.table.on_change = self._changed.set

    async def run(self) -> None:
        """Saves and exchanges the table after every change, until cancelled."""
        me = self._swarm.keypair.peer_id
        while True:
            self._follow_community()
            self._changed.clear()
            await self.save()
            if me in (trusted := self._swarm.policy().trusted):
                await asyncio.gather(*(self._exchange(p) for p in trusted if p != me))
            await wait_until_set(self._changed, EXCHANGE_EVERY_S)

    async def serve(self, request: StandingsRequest, callers: Sequence[str]) -> StandingsReply:
        """Answers another trusted node's exchange, or lifts a penalty for a governor.

        Raises:
            RefusedError: the caller may not do that.
            MalformedError: an entry is invalid.
        """
        self._follow_community()
        policy = self._swarm.policy()
        if request.lift:
            if not {*callers} & {*policy.governors}:
                why = "only a governor of the community can lift a quarantine"
                raise RefusedError(why, code=NOT_GRANTED)
            lifted = self.table.lift(request.lift)
            await self.save()
            return StandingsReply(lifted=lifted)
        # Governors may read the table, to learn what share of it an invitation hands out.
        allowed = policy.trusted if request.entries else (*policy.trusted, *policy.governors)
        if not {*callers} & {*allowed}:
            raise RefusedError("only trusted nodes exchange standings", code=NOT_GRANTED)
        self.table.merge(request.entries)
        digest = self.table.digest()
        entries = () if digest == request.digest else self.table.entries()
        return StandingsReply(digest=digest, entries=entries)

    async def save(self) -> None:
        await self._file.save()

    def _sealed(self) -> bytes:
        """The file's content; empty, so that no file is made, until there is a standing."""
        kept = StoredStandings(community=self._community_id, entries=self.table.entries())
        return _FORMAT.seal(kept) if kept.entries or self._file.written else b""

    def _follow_community(self) -> None:
        """Starts afresh if this node has joined another community."""
        if (joined := self._swarm.policy().community_id) not in ("", self._community_id):
            self._community_id = joined
            self.table.clear()

    async def _exchange(self, peer: str) -> None:
        """Pulls a peer's entries if they differ, and then pushes ours if they still do."""
        try:
            reply = await self._ask(peer, StandingsRequest(digest=self.table.digest()))
            if reply.digest != (digest := self.table.digest()):
                await self._ask(peer, StandingsRequest(digest=digest, entries=self.table.entries()))
        except P2PNetError as error:
            logger.info("cannot exchange standings with %s: %s", short(peer), error)

    async def _ask(self, peer: str, request: StandingsRequest) -> StandingsReply:
        reply = await self._swarm.call(peer, request, timeout_s=EXCHANGE_TIMEOUT_S)
        if reply.HasField("refusal"):
            raise_refusal(reply.refusal)
        self.table.merge(reply.entries)
        return reply
