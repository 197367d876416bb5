"""Asks a community's trusted nodes which datasets were withdrawn."""

from __future__ import annotations

from dataclasses import replace

from p2pnet.client.connection import call_trusted
from p2pnet.client.datasets import LIST_DATASETS_S
from p2pnet.client.session import Session
from p2pnet.records.community import Community
from p2pnet.storage.withdrawal_table import WithdrawalTable
from p2pnet.v1.data_pb2 import ListDatasetsRequest, Withdrawal


async def withdrawal_table(session: Session, community: Community) -> WithdrawalTable:
    """The tables of the online trusted nodes, merged. Raises UnreachableError if none answers."""
    request = ListDatasetsRequest(name=community.community_id, with_withdrawals=True)  # no datasets
    replies = await call_trusted(session, community, request, LIST_DATASETS_S)
    table = WithdrawalTable()
    table.merge(community, (each for reply in replies.values() for each in reply.withdrawals))
    return table


async def withdrawals(session: Session) -> list[Withdrawal]:
    """Oldest first; none outside a community. Raises as `withdrawal_table`."""
    if (community := await session.community()) is None:
        return []
    return [each for each in await withdrawal_table(session, community) if each.withdrawn_at_ms]


async def with_withdrawals(session: Session, community: Community) -> Community:
    """The same community, whose `mix` lacks what was withdrawn. Raises as `withdrawal_table`."""
    return replace(community, replaced=(await withdrawal_table(session, community)).replaced)
