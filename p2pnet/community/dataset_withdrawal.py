"""Withdraws or drops datasets with the copies that jobs have made, and reports what is left."""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from p2pnet.base.clock import wall_ms
from p2pnet.base.keys import KeyPair
from p2pnet.base.text import counted
from p2pnet.client import datasets
from p2pnet.client.connection import with_timeout
from p2pnet.client.datasets import stored_datasets
from p2pnet.client.machine_names import authors_of
from p2pnet.client.session import Session
from p2pnet.client.withdrawals import withdrawals
from p2pnet.community.releases.withdrawn_weights import remains_lines, what_remains
from p2pnet.errors import NotFoundError, P2PNetError, UsageError
from p2pnet.language.feedback.example_texts import ExampleTexts
from p2pnet.language.feedback.withdrawing import Withdrawer, run_withdrawal
from p2pnet.records.dataset_sources import copies_of, has_source
from p2pnet.records.datasets import OpenDataset
from p2pnet.records.member_keys import resolve
from p2pnet.records.withdrawals import has_name_of, predecessors, was_usable
from p2pnet.v1.data_pb2 import DatasetStatus, Withdrawal

logger = logging.getLogger(__name__)


async def withdraw(
    session: Session,
    user: KeyPair,
    data_dir: Path,
    name: str,
    examples: Collection[int] | None,
    person: str,
) -> dict[str, Any]:
    """Returns what `p2pnet data withdraw --json` prints. Raises as `AsyncClient.withdraw_data`."""
    if examples is not None and not (name and examples):
        raise UsageError("give a dataset's name, and the numbers of its examples to withdraw")
    if await session.community() is None:
        raise UsageError("this node is in no community: `p2pnet data drop NAME` deletes a dataset")
    # These outlast an attempt, since another withdrawal changes what a name and numbers mean.
    named: Withdrawal | None = None
    texts: ExampleTexts | None = None

    async def plan(withdrawer: Withdrawer) -> None:
        nonlocal named, texts
        author = await _author_named(session, withdrawer, person) if person else user.peer_id
        if not name:
            return withdrawer.whole(withdrawer.of_author(author))
        if named is None:
            named = _named(withdrawer, name, author)
            if examples and name != named.dataset_id:
                _check_numbers_unchanged(withdrawer, name, named.dataset_id)
        replaced = withdrawer.table.replaced
        present = withdrawer.entries.get(replaced.get(named.dataset_id, named.dataset_id))
        if examples is None:
            return withdrawer.whole(withdrawer.versions_of(present) if present else [])
        if texts is None and present is not None:
            if (numbers := await withdrawer.present_numbers(named.dataset_id, examples)) is None:
                raise _renumbered(name, present.dataset_id)
            texts = await withdrawer.numbered_texts(present, numbers)
        if texts is not None:
            await withdrawer.texts(author, texts, (present or named).original)
        return None

    return await report(session, await run_withdrawal(session, user, data_dir, plan))


def _check_numbers_unchanged(withdrawer: Withdrawer, name: str, dataset_id: str) -> None:
    """Otherwise a repeated command would delete the examples that have these numbers now."""
    if dataset_id in withdrawer.table.replaced.values():
        raise _renumbered(name, dataset_id)


def _renumbered(name: str, remainder: str) -> UsageError:
    return UsageError(
        f"examples of {name} were withdrawn before, so the others have new numbers: see "
        f"`p2pnet data read {remainder}`, and give that id"
    )


async def _author_named(session: Session, withdrawer: Withdrawer, person: str) -> str:
    if any(each.author == person for each in (*withdrawer.entries.values(), *withdrawer.table)):
        return person
    held = [dataset for dataset, _ in withdrawer.held.values()]
    authors = await with_timeout(authors_of(session, held, withdrawer.statuses))
    try:
        return resolve(person, authors.values(), "author").peer_id
    except NotFoundError:
        raise NotFoundError(
            f"{person[:80]!r} is not the author of any dataset: `p2pnet data list` names them"
        ) from None


def _named(withdrawer: Withdrawer, name: str, author: str) -> Withdrawal:
    """Finds a dataset, also a withdrawn one.

    Another person's data needs that person's name too, so that no slip deletes it.
    """
    withdrawn = (each for each in withdrawer.table if each.withdrawn_at_ms and not each.is_copy)
    known = *withdrawn, *withdrawer.entries.values()
    named = [each for each in known if name in (each.dataset_id, each.name)]
    own = [each for each in named if each.author == author]
    stored = withdrawer.held.keys() & withdrawer.entries.keys()
    found = [each for each in own if each.dataset_id in stored] or own[-1:]
    if len(found) > 1:
        ids = ", ".join(each.dataset_id for each in found)
        raise UsageError(f"several datasets are named {name!r}: use an id, one of {ids}")
    if named and not found:
        raise UsageError(
            f"{name} has another author: a governor can withdraw it with --from {named[0].author}"
        )
    if not found:
        raise NotFoundError(f"{name!r} is not training data of `p2pnet data list`")
    return found[0]


async def report(session: Session, done: Mapping[str, Any]) -> dict[str, Any]:
    """Adds to a `Withdrawer`'s result which copies are gone, and what remains."""
    ids, known = {row["dataset_id"] for row in done["datasets"]}, await withdrawals(session)
    withdrawn = [each for each in known if each.dataset_id in ids]
    gone = [
        copy
        for copy in known
        if copy.is_copy and copy.dataset_id not in ids
        if any(
            each.author == copy.author and each.withdrawn_at_ms <= copy.withdrawn_at_ms
            for each in withdrawn
        )
    ]
    held, _ = await with_timeout(stored_datasets(session))
    copies = [{"dataset_id": each.dataset_id, "name": each.name, "dropped": True} for each in gone]
    copies += [
        {"dataset_id": name, "name": other.about.name, "dropped": False}
        for name, (other, _) in held.items()
        if any(
            has_name_of(other.about, each) and was_usable(each, other.about) for each in withdrawn
        )
    ]
    learned = [*withdrawn, *predecessors(ids, known), *gone]
    return {**done, "copies": copies, **await what_remains(session, learned)}


def report_lines(row: Mapping[str, Any]) -> Iterator[str]:
    """Puts the result of `withdraw` or `drop` into words."""
    if "datasets" not in row:
        yield f"{row['name']} is dropped: its holders delete it."
    elif not row["datasets"]:
        yield "There is nothing to withdraw: `p2pnet data list` shows who has stored what."
        return
    else:
        ids = {each["dataset_id"] for each in row["datasets"]}
        for each in row["datasets"]:
            if each["original"] in ids - {each["dataset_id"]}:
                continue  # the original's line covers its excerpts
            what = "all" if each["examples"] is None else counted(each["examples"], "example")
            rest = " Its other examples stay as they were." if each["remainder"] else ""
            yield f"Withdrawn: {what} of {each['name'] or each['dataset_id']}.{rest}"
        yield "No job learns that any more. Every node deletes it, now or when it is back online."
        if (saved := row["saved_examples"])["deleted"]:
            yield f"Deleted from your saved examples: {saved['deleted']}."
        if saved["shortened"]:
            yield (
                f"It was also an earlier turn of {counted(saved['shortened'], 'example')}, now "
                "saved without that turn: contribute again to share the rest."
            )
        yield "The author's own chats and files keep the text."
    if dropped := sum(copy["dropped"] for copy in row["copies"]):
        yield f"They also delete {counted(dropped, 'dataset')} that jobs made from it."
    for copy in row["copies"]:
        if not copy["dropped"]:
            yield (
                f"The dataset {copy['name'] or 'of a job'} gives it as a source, and stays until "
                f"its owner runs `p2pnet data drop {copy['dataset_id']}`."
            )
    for name in row.get("jobs", ()):
        yield f"The job of {name} had it, and is stopped: a governor can start a new one."
    yield from remains_lines(row, is_withdrawn="datasets" in row)


async def drop(session: Session, owner: KeyPair, data_dir: Path, name: str) -> dict[str, Any]:
    """Returns what `p2pnet data drop --json` prints. Raises as `datasets.drop`."""

    async def plan(withdrawer: Withdrawer) -> None:
        withdrawer.whole(_withdrawn_by_drop(withdrawer, owner.peer_id, name))

    if (done := await run_withdrawal(session, owner, data_dir, plan))["datasets"]:
        return {"name": name} | await report(session, done)
    before, statuses = await with_timeout(stored_datasets(session))
    dataset = await with_timeout(datasets.drop(session, owner, name))

    def is_copy(copy: OpenDataset, source: OpenDataset) -> bool:
        mix = statuses.get(copy.dataset_id, DatasetStatus()).mix
        return source.dataset_id in mix or has_source(copy.about, source)

    copies = copies_of(dataset, (each for each, _ in before.values()), is_copy)
    if (await session.policy()).serves_strangers:  # a community's trusted nodes do this themselves
        await _drop_own_job_copies(session, owner, copies)
    after, _ = await with_timeout(stored_datasets(session))
    return {
        "name": name,
        "copies": [
            {
                "dataset_id": copy.dataset_id,
                "name": copy.about.name,
                "dropped": copy.dataset_id not in after,
            }
            for copy in copies
        ],
        **await what_remains(
            session, [_as_withdrawn(each, statuses) for each in (dataset, *copies)]
        ),
    }


def _as_withdrawn(dataset: OpenDataset, statuses: Mapping[str, DatasetStatus]) -> Withdrawal:
    about, status = dataset.about, statuses.get(dataset.dataset_id, DatasetStatus())
    return Withdrawal(
        dataset_id=dataset.dataset_id,
        name=about.name,
        created_at_ms=about.created_at_ms,
        withdrawn_at_ms=wall_ms(),
        was_accepted=status.by_governor or status.was_listed,
        is_copy=not about.name,
    )


def _withdrawn_by_drop(withdrawer: Withdrawer, user: str, name: str) -> list[Withdrawal]:
    """Dropping accepted data withdraws it: for its author, or for a governor once it is removed."""
    stored = (withdrawer.entries.get(each) for each in withdrawer.held)
    named = [each for each in stored if each and name in (each.dataset_id, each.name)]
    if len(named := [each for each in named if each.author == user] or named) != 1:
        return []
    versions, community = withdrawer.versions_of(entry := named[0]), withdrawer.community
    statuses = [withdrawer.statuses.get(each.dataset_id) for each in versions]
    if not any(each is None or each.was_listed or each.proposed_until_ms for each in statuses):
        return []
    if entry.author == user:
        return versions
    authors = (
        each.author for each in withdrawer.entries.values() if each.dataset_id in community.mix
    )
    is_removed = withdrawer.statuses[entry.dataset_id].was_listed and entry.author not in authors
    is_excerpt = entry.original != entry.dataset_id
    return versions if is_removed and not is_excerpt and user in community.governors else []


async def _drop_own_job_copies(
    session: Session, owner: KeyPair, copies: Sequence[OpenDataset]
) -> None:
    for copy in copies:
        if copy.about.name or copy.about.owner != owner.public_key:
            continue
        try:
            await with_timeout(datasets.drop(session, owner, copy.dataset_id))
        except P2PNetError as error:
            logger.warning("%s", error)
