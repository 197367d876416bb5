"""Every refusal code is classified, and codes from newer peers are harmless."""

from __future__ import annotations

import pytest

from p2pnet.hops import refusals
from p2pnet.hops.refusals import Meaning, meaning
from p2pnet.v1 import common_pb2


def test_every_code_is_classified() -> None:
    assert set(refusals._MEANINGS) == set(common_pb2.RefusalCode.values())


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        (common_pb2.REFUSAL_CODE_BUSY, Meaning.AGAIN),
        (common_pb2.REFUSAL_CODE_LEASE_EXPIRED, Meaning.ELSEWHERE),
        (common_pb2.REFUSAL_CODE_BAD_REQUEST, Meaning.NEVER),
        (common_pb2.REFUSAL_CODE_STATE_LOST, Meaning.FAILED),
        (4711, Meaning.FAILED),  # of a newer peer
    ],
)
def test_meaning_of_each_code(code: int, expected: Meaning) -> None:
    assert meaning(code) is expected


def test_reasons_for_peers_have_no_paths_or_control_characters() -> None:
    error = OSError(28, "No space\n", "/home/ann/blob")
    texts = str(refusals.refused(error)), refusals.refusal(refusals.FAILED, str(error)).detail
    assert set(texts) == {"[Errno 28] No space : '<path>'"}
