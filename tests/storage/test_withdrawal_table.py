"""Trusted nodes that took different withdrawals of one dataset agree, and keep neither text."""

from __future__ import annotations

from itertools import permutations

from p2pnet.records.community import Community
from p2pnet.records.withdrawals import replacements, suspended_authors
from p2pnet.storage.withdrawal_table import WithdrawalTable
from p2pnet.v1.data_pb2 import Withdrawal


def withdrawn(name: str, remainder: str, at_ms: int) -> Withdrawal:
    return Withdrawal(dataset_id=name, remainder=remainder, withdrawn_at_ms=at_ms)


def test_the_last_remainder_stands_for_all_before_it() -> None:
    chain = [withdrawn("a", "b", 1), withdrawn("b", "c", 2), withdrawn("c", "d", 3)]
    for entries in permutations([*chain, Withdrawal(dataset_id="expired")]):
        assert replacements(entries) == dict.fromkeys("abc", "d")
    assert replacements([withdrawn("a", "b", 1), withdrawn("b", "a", 2)]) == {"a": "", "b": ""}


def test_conflicting_remainders_without_numbers_both_go_in_any_order() -> None:
    community, digests = Community("c" * 32), set()
    tables = (
        [Withdrawal(dataset_id="a", was_accepted=True)],
        [withdrawn("a", "b", 1), withdrawn("b", "c", 2)],
        [withdrawn("a", "other", 3)],
    )
    for order in permutations(tables):
        table = WithdrawalTable()
        for entries in order:
            table.merge(community, entries)
        assert table.replaced == {"a": "", "b": ""}
        digests.add(table.digest)
    assert len(digests) == 1


def test_concurrent_remainders_are_merged_in_any_order() -> None:
    """Of the examples 0 to 5, one side has withdrawn 1 and then 4, and the other 3 and then 0."""
    entries = [withdrawn(*each) for each in (("d", "w", 1), ("w", "w2", 3), ("d", "r", 2))]
    entries.append(withdrawn("r", "r2", 4))
    for entry, number in zip(entries, (1, 3, 3, 0), strict=True):
        entry.examples.append(number)
    for order in permutations(entries):
        table = WithdrawalTable()
        for entry in order:
            table.merge(Community("club"), [entry])
        assert {table.replaced[name] for name in ("d", "r", "r2")} == {"w2"}
        assert table.left_over() == {"w2": {0, 2}}


def test_only_a_second_job_suspends_an_author_and_only_until_a_release() -> None:
    def copy(created_at_ms: int, at_ms: int) -> Withdrawal:
        times = {"created_at_ms": created_at_ms, "withdrawn_at_ms": at_ms}
        return Withdrawal(author="bob", is_copy=True, release="v1", **times)

    at_once, again = [copy(1, 10), copy(2, 11)], copy(20, 30)
    assert suspended_authors(at_once, "v1") == set()
    assert suspended_authors([*at_once, again], "v1") == {"bob"}
    assert suspended_authors([*at_once, again], "v2") == set()
