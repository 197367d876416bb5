"""A community changes hands with its datasets, releases, seats, bans and queued jobs.

Only real nodes enforce privacy: see `test_replacing_trusted_nodes` for that half of the matrix.
"""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from charter_club import User
from community_club import founded
from data_contributions import example
from invited_machines import ban, claim, invite
from job_swarm import data, ended
from memory_wire import keypair_of
from queued_jobs import check_queued, outcome  # noqa: F401
from small_network import SMALL

from p2pnet.errors import RemoteError
from p2pnet.records.member_keys import fingerprint
from p2pnet.v1.data_pb2 import ListDatasetsRequest
from p2pnet.v1.invitations_pb2 import Ban, InvitationsRequest

pytestmark = [pytest.mark.runs_on("virtual asyncio"), pytest.mark.more]

BANNED = keypair_of("pc2").peer_id


@pytest.mark.parametrize("old", ["on", "off"])
@pytest.mark.parametrize("replaced", ["node", "governor", "both", "one_of_three"])
@pytest.mark.ci_cases("both-off")
async def test_nothing_is_lost(
    tmp_path: Path,
    outcome: list[str],  # noqa: F811
    replaced: str,
    old: str,
) -> None:
    async with founded(tmp_path, "abc" if replaced == "one_of_three" else "a") as club:
        swarm, ann = club.swarm, club.founder
        cleo = User(swarm, "user of y", ann.session.lists)
        secret = await invite(swarm, 2)
        assert await claim(swarm, secret, "pc1") == "SEATED"
        await ban(swarm, BANNED)
        outcome.append("done")
        await club.train()
        outcome.clear()
        release = (await ann.propose(release="latest"))["changes"]["release"]["would_be"]
        for user, name in ((ann, "facts"), (ann, "held-out"), (cleo, "offered")):
            await user.register_data(name, data())
        await cleo.register_data("faq", [example("a", "yes"), example("b", "no")])
        await ann.propose(add_data=["facts", "faq"])
        (withdrawn,) = (await cleo.withdraw_data("faq", examples=[0]))["datasets"]
        await club.network.begin_job(data(), batch_size=10)
        second = await ann.submit(SMALL | {"name": "second"})
        await second.begin_job(data(), batch_size=10, after="small")

        change, governor, holder = {}, ann, "a"
        if replaced != "governor":
            change, holder = {"add_trusted": club.ids("x"), "remove_trusted": "a"}, "x"
        if replaced in ("governor", "both"):
            governor = club.bob
            change["add_governors"] = governor.owner().peer_id
            change["remove_governors"] = ann.owner().peer_id
            await ann.propose(**change)
        if old == "off":
            await club.kill("a")
        confirmed = list(map(fingerprint, change.get("add_trusted", ())))
        decision = (
            ann.propose(**change) if governor is ann else governor.sign(fingerprints=confirmed)
        )
        if old == "off" and replaced != "one_of_three":
            for attempt in (decision, governor.migrate()):
                with pytest.raises(RemoteError, match=r"training mix.*seats and bans.*the release"):
                    await attempt
            swarm.restart(*club.ids("a"))
            swarm["a"].loop.enter(swarm._feed, swarm["a"])
            decision = governor.migrate()
        await decision
        if holder != "a":
            await club.kill("a")

        await governor.migrate()  # which no longer needs the old node
        await governor.propose(verifiers=2)
        assert [await claim(swarm, secret, pc, holder) for pc in ("pc1", "pc2")] == [
            "SEATED",
            "BANNED",
        ]
        assert await cleo.verify_release() == release
        assert f"mem://{withdrawn['remainder']}" in await governor.training_mix()
        await check_queued(second := await governor.network("second"))
        for name in ("facts", "held-out", "offered"):
            [status] = (await swarm.ask(holder, ListDatasetsRequest(name=name))).statuses
            assert bool(status.expires_at_ms) == (name == "offered")
        outcome.append("done")
        for network in (await governor.network("small"), second):
            assert (await asyncio.wait_for(ended(network), 300))["state"] == "done"


async def test_a_loss_must_be_accepted(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with founded(tmp_path, "a") as club:
        await club.kill("a")
        with pytest.raises(RemoteError, match="--accept-loss"):
            await club.replace("x", "a")
        await club.founder.migrate(accept_loss=True)
        assert "goes on without all networks" in caplog.text
        assert await club.founder.migrate() == []


async def test_a_former_node_hands_over_only_once(tmp_path: Path) -> None:
    async with founded(tmp_path, "a") as club:
        old = club.swarm["a"]
        await ban(club.swarm, BANNED)
        await club.replace("x", "a")
        old.seats.table.decide(Ban(machine=BANNED, version=2**60, lifted=True))
        await club.founder.migrate()
        for request in (InvitationsRequest(copy_from=old.peer_id), InvitationsRequest(moved_to=1)):
            assert "only a governor" in (await club.swarm.ask("x", request, by="a")).refusal.detail
        assert [row["peer_id"] for row in await club.founder.bans()] == [BANNED]


async def test_a_dismissed_governors_seats_end_with_a_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with founded(tmp_path, "a") as club:
        secret = await invite(club.swarm, 1)
        assert await claim(club.swarm, secret, "pc1") == "SEATED"
        await club.founder.propose(add_governors=club.bob.owner().peer_id, threshold=1)
        await club.bob.propose(remove_governors=club.founder.owner().peer_id)
        assert "invitation lab ends with all its seats" in caplog.text
        assert await claim(club.swarm, secret, "pc1") == "REVOKED"
