"""Hands out seats on a trusted node, and keeps its `Seats` in a file and in step with the others'.

A node shows others only a table that it has saved. Otherwise a crash could make it forget a seat
that another node knows, or a reservation that it has acknowledged.

The other members of a private community have read-only replicas, which tell them whom to admit.
"""

from __future__ import annotations

import asyncio
import logging
import shutil
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path

from p2pnet.base.clock import wall_ms
from p2pnet.base.datadir import write_whole
from p2pnet.base.driver import TaskSet
from p2pnet.base.keys import peer_id_of, sha256, short
from p2pnet.base.tasks import Calls, ask_each, cancel_all, wait_until_set
from p2pnet.base.versioned_files import MessageFormat
from p2pnet.errors import LocalError, NewerError, P2PNetError, RefusedError, RemoteError
from p2pnet.net.rpc.methods import Caller, Method, served
from p2pnet.node.community.exclusions import open_exclusion, repeat_exclusions
from p2pnet.records.invitations import Invitation, open_invitation, open_proof, seat_group
from p2pnet.records.policy import Policy
from p2pnet.records.seats import ALL_SEATS_MAX, Seats, is_majority
from p2pnet.v1.common_pb2 import (
    REFUSAL_CODE_BAD_REQUEST,
    REFUSAL_CODE_BUSY,
    REFUSAL_CODE_NOT_GRANTED,
    Signed,
)
from p2pnet.v1.invitations_pb2 import (
    Ban,
    ClaimSeatReply,
    ClaimSeatRequest,
    InvitationsReply,
    InvitationsRequest,
    InvitationTable,
    ListBansReply,
    ListBansRequest,
    TellBanReply,
    TellBanRequest,
)

logger = logging.getLogger(__name__)

EXCHANGE_EVERY_S = 30.0  # and after every change
EXCHANGE_TIMEOUT_S = 10.0
_FORMAT = MessageFormat(InvitationTable, b"invt", version=1, bytes_max=4 << 20)


class ReplicatedSeats:
    """This node's replica of its community's invitations. Runs on the gRPC thread.

    Args:
        path: the file; None keeps them only in memory.

    Attributes:
        members: returns the community's machines that this node knows, also offline ones.
    """

    def __init__(
        self, me: str, peers: Calls, policy: Callable[[], Policy], path: Path | None
    ) -> None:
        self._me, self._peers, self._policy, self._path = me, peers, policy, path
        self.members: Callable[[], Iterable[str]] = tuple
        self._tasks = TaskSet("the invitations")
        self._table = _load(path)
        self._saved = self.table.snapshot()
        self._saving, self._claiming = asyncio.Lock(), asyncio.Lock()
        self._changed = asyncio.Event()
        self._told: dict[str, Ban] = {}  # the last decision that each machine has acknowledged
        self.table.release(self._me, wall_ms())  # a crash may have interrupted a claim

    @property
    def table(self) -> Seats:
        """The table of the community that this node is in now."""
        if (joined := self._policy().community_id) != self._table.community_id:
            self._table = Seats(joined)
        return self._table

    def seat_of(self, peer: str) -> str:
        """The name of a peer's seat in the standings; "" if it has no seat."""
        if not self._table.entries:  # the usual case, in an orchestrator's inner loops
            return ""
        invitation = self.table.invitation_of(peer, self._policy())
        return "" if invitation is None else seat_group(invitation.invitation_id, peer)

    def has_seat(self, peer: str) -> bool:
        """Whether a seat admits a machine to a private community. Thread-safe."""
        return self.table.has_seat(peer, self._policy())

    def is_registered(self, peer: str) -> bool:
        """Whether a governor vouches for a machine."""
        return self.table.is_registered(peer, self._policy())

    def is_banned(self, peer: str) -> bool:
        """Whether a governor has banned a machine. Thread-safe."""
        return peer in self._table.bans and self.table.is_banned(peer, self._policy())

    def services(self) -> dict[str, Mapping[str, Method]]:
        """The gRPC methods."""
        return {
            "Seats": served(self._claim_seat, self._invitations, self._list_bans, self._tell_ban)
        }

    async def start(self) -> None:
        """Starts to exchange the table in the background."""
        self._tasks.spawn(self._run())

    async def repeat_exclusions(self, data_dir: Path) -> None:
        """Starts to repeat the bans and revocations that this data dir's user has decided."""
        self._tasks.spawn(repeat_exclusions(data_dir, self._peers, self._policy))

    async def close(self) -> None:
        await self._tasks.close()

    def _check_trusted(self) -> None:
        _require([self._me], self._policy().trusted, "this peer is no community's trusted node")

    async def _run(self) -> None:
        """Exchanges the table after every change, and periodically, until cancelled."""
        if not (self.table.entries or self.table.bans or self.table.generation):
            await self._changed.wait()
        while True:
            self._changed.clear()
            if self._me in (trusted := self._policy().trusted):
                await asyncio.gather(*map(self._exchange, trusted), self._tell_machines())
            await wait_until_set(self._changed, EXCHANGE_EVERY_S)

    # Machines

    async def _claim_seat(self, request: ClaimSeatRequest, caller: Caller) -> ClaimSeatReply:
        """Gives a machine a seat, unless it has one.

        Raises:
            ForgedError, MalformedError: its proof is invalid.
            ResourceError: the table cannot be saved.
        """
        self._check_trusted()
        machine = request.machine or caller.peer_id
        invitation_id = open_proof(request.proof, machine)
        if self._answer(invitation_id, machine).outcome == ClaimSeatReply.UNDECIDED:
            async with self._claiming:
                # The claims that were ahead of this one may have taken the last seat.
                if self._answer(invitation_id, machine).outcome == ClaimSeatReply.UNDECIDED:
                    await self._hand_out(self.table.entries[invitation_id].invitation, machine)
        return self._answer(invitation_id, machine)

    def _answer(self, invitation_id: str, machine: str) -> ClaimSeatReply:
        policy = self._policy()
        if self.is_banned(machine):
            return ClaimSeatReply(outcome=ClaimSeatReply.BANNED)
        if (held := self.table.invitation_of(machine, policy)) is not None:
            return ClaimSeatReply(outcome=ClaimSeatReply.SEATED, name=held.name)
        if (entry := self.table.entries.get(invitation_id)) is None:
            return ClaimSeatReply(outcome=ClaimSeatReply.UNKNOWN)
        return ClaimSeatReply(outcome=entry.outcome(policy, wall_ms()), name=entry.invitation.name)

    async def _hand_out(self, invitation: Invitation, machine: str) -> None:
        """Takes the three steps that `p2pnet.records.seats` describes."""
        table, nodes = self.table, invitation.terms.trusted
        table.reserve(self._me, invitation.invitation_id, machine, wall_ms())
        try:
            is_written = await self._exchange_with_majority(nodes)
            has_read = is_written and await self._exchange_with_majority(nodes)
            if has_read:
                table.grant(self._me)
        finally:
            table.release(self._me, wall_ms())
            self._changed.set()
        await self._save()

    # Bans

    async def _list_bans(self, request: ListBansRequest, caller: Caller) -> ListBansReply:
        self._check_trusted()
        return ListBansReply(machines=sorted(filter(self.is_banned, self.table.bans)))

    async def _tell_machines(self) -> None:
        """Tells machines of their bans and liftings. Those that are offline are told later."""
        untold = {peer: ban for peer, ban in self.table.bans.items() if self._told.get(peer) != ban}

        async def tell(peer: str) -> None:
            request = TellBanRequest(ban=untold[peer])
            reply = await self._peers.call(peer, request, timeout_s=EXCHANGE_TIMEOUT_S)
            if not reply.HasField("refusal"):
                self._told[peer] = untold[peer]

        await ask_each(untold, tell)

    async def _tell_ban(self, request: TellBanRequest, caller: Caller) -> TellBanReply:
        _require(caller.peer_ids, self._policy().trusted, "only trusted nodes announce bans")
        self.table.decide(request.ban)
        await self._save()
        return TellBanReply()

    # Governors and other trusted nodes

    async def _invitations(self, request: InvitationsRequest, caller: Caller) -> InvitationsReply:
        """Answers another trusted node's exchange, or a governor.

        Raises:
            RemoteError: the request is invalid or not permitted, or no majority answers.
            ResourceError: the table cannot be saved.
        """
        policy, callers, change = self._policy(), caller.peer_ids, request.WhichOneof("change")
        if change or not any(each in policy.trusted for each in callers):
            self._check_trusted()  # a former trusted node only lets its successors read
        match change:
            case "merge":
                _require(callers, policy.trusted, "only trusted nodes exchange invitations")
                self.table.merge(request.merge)
            case "add":
                _require(callers, policy.governors, "only a governor can invite machines")
                await self._add(open_invitation(request.add), request.machines)
            case "revoke":
                _require(callers, policy.governors, "only a governor can revoke an invitation")
                self._revoke(request.revoke)
            case "ban":
                _require(callers, policy.governors, "only a governor can ban a machine")
                self.table.decide(request.ban)
            case "repeat":
                self._repeat(request.repeat.exclusions)
                await self._save()
                return InvitationsReply()
            case "copy_from":
                _require(callers, policy.governors, "only a governor can move the invitations")
                await self._copy_from(request.copy_from)
            case "moved_to":
                _require(callers, policy.governors, "only a governor can finish a move")
                self.table.moved_to(min(request.moved_to, policy.generation))
            case _ if policy.is_private:
                pass  # only members can connect, and they all need the table
            case _:
                readers = (*policy.governors, *policy.trusted)
                _require(callers, readers, "only a governor can list the invitations")
        saved = await self._save()
        reply = InvitationsReply(table=None if _digest(saved) == request.digest else saved)
        if request.list_members:
            _require(callers, policy.governors, "only a governor can list the offline members")
            reply.members.extend(list(dict.fromkeys(self.members()))[:ALL_SEATS_MAX])
        return reply

    async def _add(self, invitation: Invitation, members: Sequence[str]) -> None:
        policy = self._policy()
        _require([invitation.signer], policy.governors, "no governor has signed the invitation")
        if invitation.terms.community != policy.community_id:
            raise RefusedError(
                "the invitation is to another community", code=REFUSAL_CODE_BAD_REQUEST
            )
        if invitation.terms.for_members and policy.is_private:
            # Such seats outlast their governor, so a stolen key must not be able to add any.
            raise RefusedError(
                "the community is private already, so further machines need an invitation",
                code=REFUSAL_CODE_BAD_REQUEST,
            )
        if not await self._exchange_with_majority(invitation.terms.trusted):
            raise RefusedError(
                "invitations need more than half of the trusted nodes: start them, and try again",
                code=REFUSAL_CODE_BUSY,
            )
        self.table.add(invitation, wall_ms(), members)
        await self._exchange_with_majority(invitation.terms.trusted)  # else `_run` does it later

    async def _copy_from(self, node: str) -> None:
        if node == self._me:
            return
        try:
            await self._ask(node, InvitationsRequest())
        except RemoteError as error:
            raise RefusedError(f"peer {short(node)}: {error}", code=REFUSAL_CODE_BUSY) from None

    def _revoke(self, invitation_id: str) -> None:
        if invitation_id not in self.table.entries:
            raise RefusedError(
                "this trusted node does not know the invitation", code=REFUSAL_CODE_BAD_REQUEST
            )
        self.table.revoke(invitation_id)

    def _repeat(self, exclusions: Sequence[Signed]) -> None:
        policy = self._policy()
        for signed in exclusions:
            signer = peer_id_of(signed.public_key)
            _require([signer], policy.governors, "only a governor's bans and revocations count")
            if (exclusion := open_exclusion(signed)).community != policy.community_id:
                raise RefusedError("it is for another community", code=REFUSAL_CODE_BAD_REQUEST)
            if exclusion.HasField("ban"):
                self.table.decide(exclusion.ban)
            elif exclusion.revoked in self.table.entries:
                self.table.revoke(exclusion.revoked)

    # Replication

    async def pull(self) -> bool:
        """Merges the other trusted nodes' tables. Returns whether any has answered."""
        request = InvitationsRequest(digest=_digest(self.table.snapshot()))
        others = [node for node in self._policy().trusted if node != self._me]
        replies = await ask_each(others, lambda node: self._ask(node, request))
        try:
            await self._save()
        except LocalError as error:
            logger.warning("a restart would lose the latest seats and bans: %s", error)
        return bool(replies)

    async def _exchange_with_majority(self, nodes: Sequence[str]) -> bool:
        """Exchanges tables with these nodes. Returns as soon as that has worked with most."""
        trusted = self._policy().trusted
        exchanges = {
            node: asyncio.create_task(self._exchange(node)) for node in nodes if node in trusted
        }
        pending = set(exchanges.values())
        try:
            while pending:
                _, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
                done = [node for node, task in exchanges.items() if task.done() and task.result()]
                if is_majority(done, of=nodes):
                    return True
        finally:
            await cancel_all(exchanges.values())
        return False

    async def _exchange(self, node: str) -> bool:
        """Reads a node's table, and writes ours to it. Returns whether both have succeeded."""
        try:
            ours = await self._save()
            if node == self._me:
                return True
            reply = await self._ask(node, InvitationsRequest(digest=_digest(ours)))
            if reply.HasField("table") and (merged := await self._save()) != reply.table:
                await self._ask(node, InvitationsRequest(digest=_digest(merged), merge=merged))
        except P2PNetError as error:
            level = logging.WARNING if isinstance(error, LocalError) else logging.INFO
            logger.log(level, "cannot exchange invitations with %s: %s", short(node), error)
            return False
        return True

    async def _ask(self, node: str, request: InvitationsRequest) -> InvitationsReply:
        reply = await self._peers.call(node, request, timeout_s=EXCHANGE_TIMEOUT_S)
        if reply.HasField("refusal"):
            raise RefusedError(reply.refusal.detail, code=reply.refusal.code)
        if reply.HasField("table"):
            if node not in (policy := self._policy()).trusted:  # it cannot end its own handover
                reply.table.generation = min(reply.table.generation, max(0, policy.generation - 1))
            self.table.merge(reply.table)
        return reply

    async def _save(self) -> InvitationTable:
        """Saves the table if it has changed, and returns what is saved. Raises ResourceError."""
        # A cancelled caller must not release the lock while a thread is still writing.
        return await asyncio.shield(self._write())

    async def _write(self) -> InvitationTable:
        async with self._saving:
            self.table.inherit(self._policy())
            if (snapshot := self.table.snapshot()) != self._saved:
                if self._path is not None:
                    await asyncio.to_thread(write_whole, self._path, _FORMAT.seal(snapshot))
                self._saved = snapshot
                self._changed.set()
            return snapshot


def _require(callers: Sequence[str], allowed: Sequence[str], otherwise: str) -> None:
    if not any(caller in allowed for caller in callers):
        raise RefusedError(otherwise, code=REFUSAL_CODE_NOT_GRANTED)


def _digest(table: InvitationTable) -> bytes:
    return sha256(table.SerializeToString(deterministic=True))


def _load(path: Path | None) -> Seats:
    """An unusable file gives an empty table, so that the node can get it back from the others."""
    if path is None:
        return Seats("")
    try:
        saved = _FORMAT.read(path) or InvitationTable()
        table = Seats(saved.community)
        table.merge(saved)
    except NewerError:  # `write_whole` never replaces such a file
        logger.warning("%s is from a newer p2pnet: update it to use seats and bans", path)
    except (LocalError, RemoteError) as error:
        logger.warning(
            "cannot use %s (%s). Other trusted nodes will restore it; if there is none, restore "
            "the file from a backup, or repeat all invitations and bans", path, error,
        )  # fmt: skip
        _keep_copy(path)
    else:
        return table
    return Seats("")


def _keep_copy(path: Path) -> None:
    try:
        shutil.copyfile(path, path.with_suffix(".damaged"))
    except OSError as error:
        logger.warning("cannot keep a copy of %s: %s", path, error.strerror)
