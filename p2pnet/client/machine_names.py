"""The names by which people know the members' machines, and the authors of datasets."""

from __future__ import annotations

from collections.abc import Iterable

from p2pnet.client.session import Session
from p2pnet.records.datasets import OpenDataset
from p2pnet.records.excerpts import Statuses, original_of
from p2pnet.records.manifest import NAME_CHARS_MAX
from p2pnet.records.member_keys import NamedKey, user_of
from p2pnet.records.policy import Policy
from p2pnet.v1.gossip_pb2 import MemberRecord


async def machine_names(session: Session) -> dict[str, str]:
    """Returns `names_in` all member records."""
    return names_in(await _member_records(session), await session.policy())


def names_in(records: Iterable[MemberRecord], policy: Policy) -> dict[str, str]:
    """The names from `join --name` by peer id. Those in a charter take precedence."""
    names = [(record.peer_id, record.capabilities.name) for record in records]
    names += policy.names.items()
    return {peer_id: name for peer_id, name in names if name}


async def name_in_community(session: Session) -> str:
    """The local machine's name; "" if it has none, or is in no community."""
    if not (await session.policy()).community_id:
        return ""
    return (await machine_names(session)).get((await session.info()).peer_id, "")


async def authors_of(
    session: Session, datasets: Iterable[OpenDataset], statuses: Statuses
) -> dict[str, NamedKey]:
    """The datasets' authors by their keys. That of an excerpt is its original's.

    Members forget a machine that has been off for a while. Its user then has only the name that
    the newest of these datasets states.
    """
    records = await _member_records(session)
    names = names_in(records, await session.policy())
    nodes = {user_of(each.peer_id, each.capabilities.user): each.peer_id for each in records}
    stated: dict[str, str] = {}
    for dataset in sorted(datasets, key=lambda each: each.about.created_at_ms):
        author, name = original_of(dataset, statuses).author, dataset.about.author_name
        is_valid = 0 < len(name) <= NAME_CHARS_MAX and name.isprintable()
        stated[author] = name if is_valid else stated.get(author, "")
    authors = {}
    for author, name in stated.items():
        node = nodes.get(author, "")
        authors[author] = NamedKey(author, (names.get(author) or names.get(node, name),), node)
    return authors


async def _member_records(session: Session) -> list[MemberRecord]:
    return [MemberRecord.FromString(row.member_record.payload) for row in await session.members()]
