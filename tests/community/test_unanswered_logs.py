"""A log that the trusted nodes do not list or send in time is not taken to be absent."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from community_club import Club, founded, release
from data_contributions import contribute, example
from scripted_model import published

from p2pnet.community.releases import stored_comparisons
from p2pnet.community.releases.release_datasets import delete_leftovers
from p2pnet.errors import UnreachableError
from p2pnet.http_api.access import Access
from p2pnet.http_api.server import Api
from p2pnet.training.quality.comparison_text import QUESTION_KINDS
from p2pnet.v1.log_pb2 import ListLogsRequest, ReadLogRequest

pytestmark = [pytest.mark.runs_on("virtual asyncio"), pytest.mark.more]


@contextmanager
def unanswered(club: Club, kind: type, network_id: str = "") -> Iterator[None]:
    """Users' requests of this kind time out; with `network_id`, only those for that log."""

    def time_out(call) -> None:
        if call.source in club.swarm.nodes or not isinstance(call.request, kind):
            return
        if not network_id or call.request.network_id == network_id:
            raise UnreachableError("the peer did not answer in time")

    club.swarm.before.append(time_out)
    try:
        yield
    finally:
        club.swarm.before.remove(time_out)


async def test_networks_are_unknown_without_a_trusted_node(tmp_path: Path) -> None:
    async with founded(tmp_path, "a") as club:
        with (
            unanswered(club, ListLogsRequest),
            pytest.raises(UnreachableError, match="the trusted nodes of club do not answer"),
        ):
            await club.bob.networks()

        await club.network.cancel()
        assert await club.bob.networks() == []

        await club.kill("a")
        with pytest.raises(UnreachableError, match="the trusted nodes of club are offline"):
            await club.bob.networks()


async def test_the_release_stays_among_the_http_models(tmp_path: Path) -> None:
    async with founded(tmp_path, "a") as club:
        published(tmp_path / "model", layers=1)
        base = await club.founder.import_model(tmp_path / "model", name="lm")
        await club.founder.propose(release="latest", of=base, compare=False)
        with unanswered(club, ListLogsRequest):
            assert [row["id"] for row in await Api(club.bob, Access())._models()] == ["club"]


@pytest.mark.parametrize("kind", [ListLogsRequest, ReadLogRequest])
async def test_weights_with_withdrawn_data_are_not_overlooked(tmp_path: Path, kind: type) -> None:
    async with founded(tmp_path, "a") as club:
        published(tmp_path / "model", layers=1)
        base = await club.founder.import_model(tmp_path / "model", name="lm")
        await club.founder.propose(add_data=await contribute(club.bob, example("who?", "secret")))
        await base.fine_tune(epochs=1, rehearsal=0)

        with unanswered(club, kind):
            assert (await club.bob.withdraw_data())["networks"] is None
            with pytest.raises(UnreachableError, match="try again in a minute"):
                await club.founder.prune(withdrawn=True)
        assert [row["name"] for row in await club.founder.prune(withdrawn=True)] == ["lm-adapter"]


async def test_pruning_keeps_what_an_unread_release_shares(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with founded(tmp_path, "a") as club:
        founder = club.founder
        await release(club, "w1", 0.01)
        await founder.propose(release="latest", of="w1", name="again", compare=False)
        current = club.swarm.community.release
        counts = dict.fromkeys(("asked", "before", "gained", "lost"), 0)
        row = {"drift": None, "worse": [], "against": "w1"} | dict.fromkeys(QUESTION_KINDS, counts)
        await stored_comparisons.store(founder.session, founder.owner(), current.model_digest, row)
        await founder.prune("v1")

        with unanswered(club, ReadLogRequest, current.network_id):
            await delete_leftovers(founder.session, founder.owner())
        assert (await founder.releases())[-1]["comparison"] is not None
        assert "left until the next `p2pnet prune`" in caplog.text


async def test_a_decision_names_the_networks_that_may_lack_it(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with founded(tmp_path, "a") as club:
        with unanswered(club, ListLogsRequest):
            proposal = await club.founder.propose(add_governors=club.bob.owner().peer_id)
        assert proposal["stage"] == "decided"
        assert "networks that the charter does not list may lack the decision" in caplog.text
