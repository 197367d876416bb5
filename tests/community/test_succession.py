"""Which copy of an ended network's log counts."""

from types import SimpleNamespace
from typing import Any

import pytest

from p2pnet.community.migration.succession import newest_provable


def log(slots: int) -> Any:
    return SimpleNamespace(next_slot=slots + 1, log_replicas=tuple("abcde"))


@pytest.mark.parametrize(("trusted", "slots"), [("abc", 9), ("abx", 5), ("a", 5)])
def test_a_removed_majority_cannot_extend_a_log(trusted: str, slots: int) -> None:
    assert newest_provable(log(5), log(9), trusted) == log(slots)


def test_a_removed_node_is_believed_if_it_has_the_only_copy() -> None:
    assert newest_provable(None, log(9), "x") == log(9)
    assert newest_provable(log(5), log(3), "abcd") == log(5)
