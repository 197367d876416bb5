"""A process is killed every five seconds, including orchestrators and bootstrap peers.

This is the short form; the full 60 s run is in tests/bar.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from chaos import EVERY_S, Story, judge, live_through
from swarm import Figure, Swarm

SEED = 7
FOR_S = 15.0


@pytest.fixture(scope="module", params=[SEED], ids=lambda seed: f"seed{seed}")
def story(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Story]:
    with Swarm(tmp_path_factory.mktemp("chaos")) as swarm:
        yield live_through(swarm, request.param, for_s=FOR_S)


@pytest.mark.more
def test_chaos_run_matches_undisturbed_run(story: Story, figure: Figure) -> None:
    for line in story.figures():
        figure(line)
    judge(story, kills=round(FOR_S / EVERY_S))
