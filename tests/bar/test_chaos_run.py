"""R4 to R10 with real processes: a random one is killed every 5 s for 60 s.

The short form is tests/cluster/training/test_chaos.py, which needs the machine to itself.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
from chaos import EVERY_S, assert_invariants, run_chaos
from swarm import Swarm

if TYPE_CHECKING:
    from scale import Scale

FOR_S = 60.0


@pytest.mark.parametrize("seed", [1, 2, 3])
def test_killed_every_five_seconds(
    seed: int, tmp_path: Path, scale: Scale, figure: Callable[[str], None]
) -> None:
    if not scale.as_written:
        pytest.skip("its short form is tests/cluster/training/test_chaos.py")
    with Swarm(tmp_path, cold=True) as swarm:
        chaos_run = run_chaos(swarm, seed, for_s=FOR_S)
    figure("\n".join(chaos_run.figures()))
    assert_invariants(chaos_run, kills=round(FOR_S / EVERY_S))
