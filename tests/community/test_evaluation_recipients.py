"""A member's `evaluate` sends its rows only where that member's prompts may go."""

from __future__ import annotations

from pathlib import Path

import pytest
from community_club import founded, release
from job_swarm import data

from p2pnet.client.inference.prompt_choice import store_choice
from p2pnet.errors import ResourceError

pytestmark = [pytest.mark.runs_on("virtual asyncio"), pytest.mark.medium]


async def test_rows_leave_the_machine_only_if_prompts_may(tmp_path: Path) -> None:
    async with founded(tmp_path, "a") as club:
        await release(club, "week1", 0.1)
        session, calls = club.bob.session, club.swarm.sent_calls
        session.prompt_choices = tmp_path / "prompts"

        async def recipients() -> set[str]:
            del calls[:]
            await (await club.bob.network("week1")).evaluate(data())
            return set(club.swarm.names([call.to for call in calls if "Forward" in call.method]))

        assert await recipients() == {"a"}
        await store_choice(session, True)
        with pytest.raises(ResourceError, match="must stay on this machine"):
            await recipients()
        assert not [call for call in calls if "Forward" in call.method]
        await store_choice(session, False)
        assert await recipients() == {"a"}
