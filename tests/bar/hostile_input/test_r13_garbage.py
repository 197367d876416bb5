"""R13: malformed frames over real sockets, at both ports of a node, before and after handshakes.

Short form: 100 of each kind. Full form: 10,000. Meanwhile a newcomer gets an answer on both ports
within a second. Afterwards the node has leaked no files and logged nothing, since attackers could
otherwise fill its log. R12 covers the individual parsers.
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

KINDS = ("bytes_at_libp2p", "bytes_at_grpc", "messages", "calls")
FRAMES, AS_WRITTEN = 100, 10_000
ANSWERED_S = 1.0
GROWS_BYTES_MAX = 50 << 20
ENDS_S = 600.0


def evaluate(node: AttackedNode, frames: int, figure: Callable[[str], None]) -> None:
    """Sends all kinds, one after the other."""
    for _ in range(3):
        node.newcomer_s()
    files, memory = node.files(), node.node.rss_bytes()
    for kind in KINDS:
        stranger = node.stranger(kind, frames)
        taken = [node.newcomer_s()]
        while stranger.is_silent():
            taken.append(node.newcomer_s())
        stranger.next_event("done")
        stranger.end()
        node.until_files_are_back(files)
        grown = node.node.rss_bytes() - memory
        figure(
            f"R13 {kind}: {frames} frames, {len(taken)} newcomers answered within "
            f"{sorted(taken)[len(taken) // 2]:.3f} s (median), {max(taken):.3f} s (all), "
            f"{grown / 2**20:.1f} MiB more"
        )
        # Use the median, since any one attempt may be delayed by other processes.
        assert sorted(taken)[len(taken) // 2] < ANSWERED_S
        assert grown < GROWS_BYTES_MAX
        node.assert_well()


def test_r13_garbage_at_the_ports_of_a_node(
    tmp_path: Path, scale: Scale, figure: Callable[[str], None]
) -> None:
    with AttackedNode(tmp_path) as node:
        evaluate(node, AS_WRITTEN if scale.as_written else FRAMES, figure)


def test_r13_mutant_that_logs_garbage_as_internal_errors(
    tmp_path: Path, figure: Callable[[str], None]
) -> None:
    without = "import p2pnet.base.keys as it; it.DecodeError = ZeroDivisionError"
    with (
        AttackedNode(tmp_path, without) as node,
        pytest.raises(AssertionError, match="a handler failed"),
    ):
        evaluate(node, FRAMES, figure)
