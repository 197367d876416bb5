"""A release costs no more when there are many earlier ones, and a list reads one log for each."""

from __future__ import annotations

import asyncio
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
from charter_club import User
from community_club import UNUSED_S, Club, founded, generation, release

from p2pnet.log.governed import governed

pytestmark = [pytest.mark.runs_on("virtual asyncio"), pytest.mark.more]


def counted_founder(club: Club) -> tuple[User, Counter[str]]:
    """A new client, as each command has, and its requests by type."""
    user, requests = User(club.swarm, "owner", club.founder.session.lists), Counter[str]()
    call, ask_node = user.session.call, user.session.ask_node

    async def counted_call(peer_id: str, request: Any, **options: Any) -> Any:
        requests[type(request).__name__] += 1
        return await call(peer_id, request, **options)

    async def counted_ask(request: Any, *options: Any) -> Any:
        is_history = getattr(request, "wants_history", False)
        requests["history" if is_history else type(request).__name__] += 1
        return await ask_node(request, *options)

    user.session.call, user.session.ask_node = counted_call, counted_ask
    return user, requests


async def test_earlier_releases_add_no_requests(tmp_path: Path) -> None:
    costs, reads = {}, {}
    async with founded(tmp_path, "a") as club:
        for number in range(1, 9):
            await generation(club, f"w{number}", 0.05)
            await asyncio.sleep(20)
            founder, costs[number] = counted_founder(club)
            await founder.propose(release="latest", of=f"w{number}")
            # A real node sends all versions of the charter at once, and this one each alone.
            assert costs[number].pop("history", 0) <= number
            founder, requests = counted_founder(club)
            assert len(await founder.releases()) == number
            reads[number] = requests["ReadLogRequest"]
    for kind in ("ReadLogRequest", "LogRequest", "ListLogsRequest", "FindNetworkRequest"):
        assert costs[8][kind] <= costs[3][kind], kind
    assert costs[8].total() <= 1.2 * costs[3].total()
    assert reads[8] <= 8 * 2, "a page of entries, and the end, of each trained network's log"


async def test_a_stored_network_still_gets_a_decision_that_it_has_missed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with founded(tmp_path, "a") as club:
        for name in ("first", "second"):
            await release(club, name, 0.05)
        await asyncio.sleep(UNUSED_S)
        with monkeypatch.context() as interrupted:
            interrupted.setattr(User, "_propagate", lambda self, row: asyncio.sleep(0, row))
            await club.founder.propose(access={"export": "owner"})
        await release(club, "third", 0.05)
        status = await (await club.founder.network("club@v1")).status()
        assert governed(status.access).newest.charter.export == "owner"
