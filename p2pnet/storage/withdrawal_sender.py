"""Sends a user's withdrawals to the trusted nodes, and again to any that has lost one."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence

from p2pnet.base.driver import TaskSet
from p2pnet.base.tasks import Calls, call_each
from p2pnet.errors import P2PNetError, RefusedError, RemoteError, UnreachableError
from p2pnet.hops.peers import Peers
from p2pnet.hops.refusals import BUSY, NOT_GRANTED
from p2pnet.records.community import Community
from p2pnet.records.withdrawal_statements import Statement
from p2pnet.storage.own_withdrawals import OwnWithdrawals
from p2pnet.storage.transfers import transfer_s
from p2pnet.v1.data_pb2 import DropDatasetRequest, ListDatasetsRequest

logger = logging.getLogger(__name__)

WITHDRAW_TIMEOUT_S = 60.0
LIST_TIMEOUT_S = 10.0
FIRST_RESEND_S, RESEND_EVERY_S = 1.0, 20.0


async def send_new(
    calls: Calls, own: OwnWithdrawals, trusted: Sequence[str], statement: Statement
) -> list[str]:
    """Sends a saved statement to online trusted nodes. Returns the networks whose jobs it ends.

    All senders ask the nodes in the same order, so the first one decides between two statements
    about one dataset. One node is enough, since the others learn it from there.

    Raises:
        RefusedError: it is not allowed (NOT_GRANTED), or another one came first (BUSY). It is then
            discarded.
        UnreachableError: no node has accepted it yet.
    """
    request, timeout_s = DropDatasetRequest(withdrawal=statement.signed), _timeout_s(statement)
    in_order, why = sorted(trusted), "no trusted node answers"
    for number, peer_id in enumerate(in_order):
        try:
            reply = await calls.call(peer_id, request, timeout_s=timeout_s)
        except RemoteError as error:
            logger.info("a trusted node has not taken the withdrawal: %s", error)
            continue
        if not reply.HasField("refusal"):
            await asyncio.to_thread(own.mark_accepted, statement)
            others = await call_each(calls, in_order[number + 1 :], request, timeout_s)
            stopped = (name for each in (reply, *others.values()) for name in each.stopped)
            return list(dict.fromkeys(stopped))
        why = reply.refusal.detail
        if reply.refusal.code in (BUSY, NOT_GRANTED):
            await asyncio.to_thread(own.discard, statement)
            raise RefusedError(why, code=reply.refusal.code)
    raise UnreachableError(why)


async def resend_lost(
    calls: Calls, own: OwnWithdrawals, community: Community, trusted: Sequence[str]
) -> None:
    """Sends each of these trusted nodes the accepted statements that it has not carried out."""
    saved = await asyncio.to_thread(own.read, community.community_id)
    if not (statements := [each.statement for each in saved if each.is_accepted]):
        return
    known = sorted({name for statement in statements for name in statement.removals})
    # Without a name, each reply would also describe all datasets.
    asked = ListDatasetsRequest(name=community.community_id, known=known)
    for peer_id, listed in (await call_each(calls, trusted, asked, LIST_TIMEOUT_S)).items():
        entries = {each.dataset_id: each for each in listed.withdrawals}
        for statement in statements:
            removals = statement.removals.items()
            if not all(each.is_done(entries.get(name)) for name, each in removals):
                request = DropDatasetRequest(withdrawal=statement.signed, is_repeated=True)
                await call_each(calls, [peer_id], request, _timeout_s(statement))


def _timeout_s(statement: Statement) -> float:
    remainders = (each.remainder for each in statement.removals.values() if each.remainder)
    return WITHDRAW_TIMEOUT_S + transfer_s(sum(each.about.size_bytes for each in remainders))


class WithdrawalSender:
    """Finishes what a command has left unsent, and repeats what a trusted node has lost."""

    def __init__(self, swarm: Peers, own: OwnWithdrawals) -> None:
        self._swarm, self._own = swarm, own
        self._tasks = TaskSet("the user's withdrawals")

    def start(self) -> None:
        """Begins to check the trusted nodes periodically."""
        self._tasks.spawn(self._run())

    async def close(self) -> None:
        """Stops checking."""
        await self._tasks.close()

    async def _run(self) -> None:
        pause_s = FIRST_RESEND_S  # this may itself be the trusted node that has lost them
        while True:
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, RESEND_EVERY_S)
            try:
                await self._send()
            except P2PNetError as error:
                logger.warning("a withdrawal of this node's user is not carried out: %s", error)

    async def _send(self) -> None:
        community, swarm = self._swarm.policy(), self._swarm
        if community.serves_strangers:
            return
        alive = {member.peer_id for member in swarm.members() if member.alive}
        if not (online := [peer for peer in community.trusted if peer in alive]):
            return
        await resend_lost(swarm, self._own, community, online)
        saved = await asyncio.to_thread(self._own.read, community.community_id)
        for statement, is_accepted in saved:
            if not is_accepted:
                await send_new(swarm, self._own, online, statement)
