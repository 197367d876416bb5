"""A trusted node's table of withdrawals, and the rules for them. Sans-I/O.

Trusted nodes merge each other's tables, in any order, with the same result. The table also has the
accepted datasets that were deleted in another way, so that their authors can still withdraw them
from the weights that have learned them.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from copy import deepcopy

from p2pnet.base.keys import KeyPair, sha256
from p2pnet.records.community import Community
from p2pnet.records.datasets import OpenDataset, sign_dataset
from p2pnet.records.excerpts import original_of
from p2pnet.records.withdrawals import (
    has_name_of,
    is_training_data,
    may_contain,
    remainders_of,
    replacements,
    was_usable,
)
from p2pnet.storage.concurrent_withdrawals import add_rivals, left_over, rival_entries
from p2pnet.storage.contributions import PENDING_MS
from p2pnet.v1.data_pb2 import DatasetStatus, Withdrawal
from p2pnet.v1.records_pb2 import Dataset

WITHDRAWALS_MAX = 8192
UNACCEPTED_WITHDRAWALS_MAX = 1024  # anybody can cause these
REMAINDERS_MAX = 256  # of one author's accepted data, between two releases


def entry_for(dataset: OpenDataset, status: DatasetStatus) -> Withdrawal:
    """What is remembered of a dataset; not yet a withdrawal."""
    original = original_of(dataset, {status.dataset_id: status})
    return Withdrawal(
        dataset_id=dataset.dataset_id,
        author=original.author,
        original=original.dataset_id,
        name=dataset.about.name,
        created_at_ms=dataset.about.created_at_ms,
        was_accepted=status.was_listed or status.by_governor or bool(status.proposed_until_ms),
        are_chat_examples=original.are_chat_examples,
    )


def sign_remainder(signer: KeyPair, entry: Withdrawal, about: Dataset, now_ms: int) -> OpenDataset:
    """Signs the remainder of an entry's dataset. If another signs it, it names its author."""
    if entry.author != signer.peer_id:
        about.records.excerpt_of.author = entry.author
        about.records.excerpt_of.dataset_id = entry.original
    if about.records.HasField("excerpt_of"):
        about.expires_at_ms = now_ms + PENDING_MS
    return sign_dataset(signer, about)


def why_not_withdrawn(community: Community, entry: Withdrawal, signer: str) -> str:
    """Why `signer` may not withdraw a dataset; "" if it may."""
    is_governor = signer in community.governors
    if signer == entry.author:
        is_of_job = entry.was_accepted and not entry.name and entry.dataset_id not in community.mix
        return "only a governor can delete a job's data" if is_of_job and not is_governor else ""
    if entry.author in community.governors:
        return "a governor's data can be withdrawn only by that governor"
    return "" if is_governor else "only its author or a governor can withdraw a dataset"


class WithdrawalTable:
    """The entries by dataset id.

    Attributes:
        replaced: their `replacements`; it has exactly the ids that were withdrawn.
        digest: equal for equal tables.
        last_ms: when accepted data was last withdrawn; 0 if never.
    """

    def __init__(self, entries: Iterable[Withdrawal] = ()) -> None:
        self._entries = {each.dataset_id: each for each in entries}
        self._index()

    def __iter__(self) -> Iterator[Withdrawal]:
        """Oldest first."""
        return iter(self._entries.values())

    def get(self, dataset_id: str) -> Withdrawal | None:
        """A dataset's entry."""
        return self._entries.get(dataset_id)

    def by_governors(self, author: str) -> list[Withdrawal]:
        """What governors have withdrawn of an author, oldest first: each contribution once."""
        own = [each for each in self if each.governor and each.author == author]
        originals = {each.dataset_id for each in own if each.original == each.dataset_id}
        return [it for it in own if it.dataset_id in originals or it.original not in originals]

    def _index(self) -> None:
        self._entries = {each.dataset_id: each for each in sorted(self, key=_age)}
        self.replaced = replacements(self)
        self.digest = sha256(b"".join(each.SerializeToString(deterministic=True) for each in self))
        self.last_ms = max((each.withdrawn_at_ms for each in self if each.was_accepted), default=0)

    def merge(self, community: Community, entries: Iterable[Withdrawal]) -> None:
        """Adds entries, and forgets the oldest beyond the limits."""
        cut: list[str] = []
        for new in (entries := list(entries)):
            old = self._entries.get(new.dataset_id, new)
            kept = self._entries[new.dataset_id] = deepcopy(min(old, new, key=_precedence))
            kept.was_accepted = old.was_accepted or new.was_accepted
            if all(each.withdrawn_at_ms and not each.is_rival for each in (old, new)):
                add_rivals(kept, max(old, new, key=_precedence))
                if not kept.remainder:
                    cut += (name for each in (old, new) for name in remainders_of(each))
        for name in cut:  # their own remainders go too; the list grows
            if (entry := self.get(name)) is not None and entry.remainder:
                cut += remainders_of(entry)
                entry.remainder = ""
                del entry.examples[:], entry.rivals[:]
        if entries:
            self._entries |= {each.dataset_id: each for each in rival_entries(self._entries)}
            self._index()
            self._forget_oldest(community)

    def left_over(self) -> dict[str, frozenset[int] | None]:
        """See `concurrent_withdrawals.left_over`."""
        return left_over(self._entries)

    def _forget_oldest(self, community: Community) -> None:
        """Those on which the mix depends stay."""
        needed = set(community.signed_mix)
        for name in community.signed_mix:
            entry = self.get(name)
            while entry is not None and entry.remainder not in needed:
                needed.add(entry.remainder)
                entry = self.get(entry.remainder)
        spare = [each for each in self if each.dataset_id not in needed]
        unaccepted = [each for each in spare if not each.was_accepted]
        accepted = sorted((each for each in spare if each.was_accepted), key=_importance)
        surplus = unaccepted[:-UNACCEPTED_WITHDRAWALS_MAX] + accepted[:-WITHDRAWALS_MAX]
        for each in surplus:
            del self._entries[each.dataset_id]
        if surplus:
            self._index()

    def why_no_remainder(self, entry: Withdrawal) -> str:
        """Why a new withdrawal may not have a remainder. One of a whole dataset has no limit."""
        earlier = (each for each in self if each.remainder and each.was_accepted)
        count = sum(
            (each.author, each.release) == (entry.author, entry.release) for each in earlier
        )
        if count < REMAINDERS_MAX:
            return ""
        return (
            f"single examples of one author can be withdrawn {REMAINDERS_MAX} times between two "
            "releases: withdraw the whole dataset"
        )

    def attribute(self, dataset: OpenDataset, status: DatasetStatus) -> None:
        """Lets the status of a remainder or an excerpt name its author and its present original."""
        source = self.get(dataset.about.records.remainder_of)
        if source is not None and source.remainder == dataset.dataset_id:
            status.author, status.original = source.author, source.original
        author, original, _ = original_of(dataset, {status.dataset_id: status})
        if present := self.replaced.get(original):
            status.author, status.original = author, present

    def cause_of(self, dataset: OpenDataset, status: DatasetStatus) -> Withdrawal | None:
        """The withdrawal because of which a dataset must not be stored, if any."""
        about, name = dataset.about, dataset.dataset_id
        if name in self.replaced:
            return self._entries[name]
        if about.HasField("comparison"):  # it has asked about the examples of that time
            return next(
                (each for each in self if not each.is_copy and was_usable(each, about)), None
            )
        if not is_training_data(dataset, status):
            return None
        for source in (*(each.dataset_id for each in about.sources), *status.mix):
            if source in self.replaced:
                return self._entries[source]
        whole = about.records.remainder_of
        if whole in self.replaced and self.replaced[whole] != name:
            return self._entries[whole]
        original = original_of(dataset, {name: status}).dataset_id
        if self.replaced.get(original) == "" and not self._entries[original].was_deleted:
            return self._entries[original]
        if about.name or not status.by_governor:  # a name proves too little to delete those
            return None
        named = (each for each in self if has_name_of(about, each))
        return next((each for each in named if was_usable(each, about)), None)

    def spread(
        self, community: Community, stored: Sequence[tuple[OpenDataset, DatasetStatus]]
    ) -> list[OpenDataset]:
        """Withdraws what was made from withdrawn data. Returns all that must be deleted."""
        found: dict[str, OpenDataset] = {}
        while True:
            rest = (row for row in stored if row[0].dataset_id not in found)
            if not (causes := [(*row, cause) for row in rest if (cause := self.cause_of(*row))]):
                return list(found.values())
            found |= {dataset.dataset_id: dataset for dataset, _, _ in causes}
            copies = [
                _entry_for_copy(dataset, status, cause)
                for dataset, status, cause in causes
                if dataset.dataset_id not in self.replaced and is_training_data(dataset, status)
            ]
            self.merge(community, copies)


def job_copies(
    community: Community, datasets: Iterable[OpenDataset], withdrawn: Iterable[Withdrawal]
) -> list[Withdrawal]:
    """The withdrawals of the jobs' copies among some datasets, judged by their descriptors."""
    causes, found = list(withdrawn), []
    for copy in sorted(datasets, key=lambda each: each.about.created_at_ms):
        name, about = copy.dataset_id, copy.about
        status = DatasetStatus(dataset_id=name, by_governor=True)
        if about.name or not (community.is_by_governor(copy) and is_training_data(copy, status)):
            continue
        if cause := next((each for each in causes if may_contain(name, about, each)), None):
            found.append(entry := _entry_for_copy(copy, status, cause))
            causes.append(entry)
    return found


def _entry_for_copy(copy: OpenDataset, status: DatasetStatus, cause: Withdrawal) -> Withdrawal:
    """The withdrawal of a dataset that goes because of another one."""
    entry = entry_for(copy, status)
    entry.withdrawn_at_ms, entry.release = cause.withdrawn_at_ms, cause.release
    if not copy.about.HasField("records"):  # which would be an excerpt or a remainder
        entry.is_copy, entry.author = True, cause.author
    return entry


def _age(entry: Withdrawal) -> tuple[int, str]:
    return entry.withdrawn_at_ms or entry.created_at_ms, entry.dataset_id


def _importance(entry: Withdrawal) -> bool:
    return bool(entry.withdrawn_at_ms)


def _precedence(entry: Withdrawal) -> tuple[bool, bool, int, str, bytes]:
    """Of two entries for one dataset, the earlier withdrawal counts."""
    content = entry.SerializeToString(deterministic=True)
    at_ms = entry.withdrawn_at_ms
    return not at_ms, entry.is_rival, at_ms, entry.remainder, content
