"""What follows from the withdrawals that a community's trusted nodes have recorded. Sans-I/O.

A withdrawal needs no vote, so the charter may still list the dataset. If only some examples were
withdrawn, the others are a new dataset, the *remainder*, which stands for it from then on.
"""

from __future__ import annotations

from collections.abc import Iterable

from p2pnet.records.datasets import OpenDataset
from p2pnet.v1.data_pb2 import DatasetStatus, Withdrawal
from p2pnet.v1.records_pb2 import Dataset


def is_training_data(dataset: OpenDataset, status: DatasetStatus) -> bool:
    """Whether it can be withdrawn, unlike the files of a community's models and decisions."""
    kind = dataset.about.WhichOneof("kind")
    return kind in (None, "tokens", "records", "documents") or not status.by_governor


def replacements(withdrawals: Iterable[Withdrawal]) -> dict[str, str]:
    """By a withdrawn dataset's id, that of its last remainder; "" if nothing is left of it."""
    found = {each.dataset_id: each.remainder for each in withdrawals if each.withdrawn_at_ms}
    for name in found:
        chain = {name: None}
        while (last := found[name]) in found:
            found[name] = "" if last in chain else found[last]
            chain[last] = None
        found.update(dict.fromkeys(chain, found[name]))
    return found


def remainders_of(entry: Withdrawal) -> list[str]:
    """The ids of all remainders that were made from a dataset, also by concurrent withdrawals."""
    return [entry.remainder, *(each.dataset_id for each in entry.rivals)] if entry.remainder else []


def predecessors(dataset_ids: Iterable[str], withdrawals: Iterable[Withdrawal]) -> list[Withdrawal]:
    """The withdrawals of which these datasets have remained. Their datasets had these examples."""
    counted = (entry for entry in withdrawals if not entry.is_rival)
    by_remainder = {entry.remainder: entry for entry in counted if entry.remainder}
    found = []
    for name in dataset_ids:
        while (earlier := by_remainder.pop(name, None)) is not None:
            found.append(earlier)
            name = earlier.dataset_id
    return found


def may_contain(dataset_id: str, about: Dataset, withdrawal: Withdrawal) -> bool:
    """Whether a dataset is the withdrawn one, or may have been made from it."""
    if withdrawal.dataset_id in (dataset_id, *(source.dataset_id for source in about.sources)):
        return True
    is_unnamed = about.has_more_sources and not withdrawal.is_copy
    return was_usable(withdrawal, about) and (is_unnamed or has_name_of(about, withdrawal))


def was_usable(withdrawal: Withdrawal, about: Dataset) -> bool:
    """Whether a job could read the withdrawn dataset when this other one was made."""
    made_ms = about.created_at_ms
    existed = withdrawal.created_at_ms <= made_ms <= withdrawal.withdrawn_at_ms
    return withdrawal.was_accepted and existed


def has_name_of(about: Dataset, withdrawal: Withdrawal) -> bool:
    """Whether a source that is known only by its name has that of the withdrawn dataset."""
    names = (source.name for source in about.sources if not source.dataset_id)
    return bool(withdrawal.name) and withdrawal.name in names


def suspended_authors(withdrawals: Iterable[Withdrawal], release: str) -> set[str]:
    """The authors whose data stays out of jobs while this is the current release.

    Their withdrawals have deleted a job's data, and then that of a job which began afterwards.
    So an author can end at most two jobs between two releases.
    """
    copies = [each for each in withdrawals if each.is_copy and each.release == release]
    first_ms: dict[str, int] = {}
    for each in sorted(copies, key=lambda each: each.withdrawn_at_ms):
        first_ms.setdefault(each.author, each.withdrawn_at_ms)
    return {each.author for each in copies if each.created_at_ms > first_ms[each.author]}
