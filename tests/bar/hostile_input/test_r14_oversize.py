"""R14: oversized input is refused before memory is allocated for it.

The inputs are messages that declare 1 GiB, at both ports; 100,000 addresses; a tensor whose shape
declares 4 GiB; and one that decompresses to 1 GiB. Each is sent 3 times, or 100 in the full form.
`tests/fuzz/huge.py` covers the individual parsers.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
from attacked import AttackedNode

if TYPE_CHECKING:
    from scale import Scale

pytestmark = pytest.mark.alone

KINDS = ("one_gib", "one_gib_at_grpc", "many_addresses", "huge_tensors")
TIMES, AS_WRITTEN = 3, 100
PEAK_BYTES_MAX = 16 << 20
ENDS_S = 600.0


def evaluate(node: AttackedNode, kind: str, times: int, figure: Callable[[str], None]) -> None:
    """Sends one kind of oversized input, and checks the node's memory."""
    node.newcomer_s()
    node.forget_peak()
    before = node.peak_bytes()
    node.stranger(kind, times).next_event("done", ENDS_S)
    grown = node.peak_bytes() - before
    figure(f"R14 {kind}: {times} times, peak {grown / 2**20:.1f} MiB more")
    assert grown < PEAK_BYTES_MAX, f"{grown} bytes more"
    node.assert_well()


def test_r14_oversized_input(tmp_path: Path, scale: Scale, figure: Callable[[str], None]) -> None:
    with AttackedNode(tmp_path) as node:
        node.host_digits()
        for kind in KINDS:
            evaluate(node, kind, AS_WRITTEN if scale.as_written else TIMES, figure)


def test_r14_mutant_without_a_message_size_limit(
    tmp_path: Path, figure: Callable[[str], None]
) -> None:
    without = "import p2pnet.net.streams as it; it.MESSAGE_BYTES_MAX = 1 << 40"
    failed = pytest.raises(AssertionError, match="bytes more")
    with AttackedNode(tmp_path, without) as node, failed:
        evaluate(node, "one_gib", 1, figure)
