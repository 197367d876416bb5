"""Governors replace trusted nodes, and the community's networks continue on the new ones."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from charter_club import STEP, User
from community_club import Club, founded
from job_swarm import FedSwarm, data, ended, submitted
from memory_wire import keypair_of
from packed_rounds import slow_down
from released_models import TOKENS, model  # noqa: F401
from round_jobs import BATCH, EPOCHS, ROUNDS
from round_jobs import data as round_data
from small_network import SMALL

from p2pnet.base.clock import wall_ms
from p2pnet.client.signed_lists import revoke, revoked_by
from p2pnet.community.charters import charters
from p2pnet.community.migration import handover, migration
from p2pnet.community.releases import releases
from p2pnet.demo.faults import Faults
from p2pnet.errors import ForgedError, NotFoundError, RemoteError, UnreachableError, UsageError
from p2pnet.records import credentials
from p2pnet.records.charter import Changes
from p2pnet.records.manifest import open_manifest
from p2pnet.records.member_keys import UnconfirmedError, fingerprint
from p2pnet.records.service import OWNERS_MAX
from p2pnet.v1 import log_pb2

pytestmark = pytest.mark.runs_on("virtual asyncio")


@pytest.mark.more
async def test_founder_adds_two_nodes_and_can_then_be_lost(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with founded(tmp_path, "a") as club:
        await club.train(validation=data())
        founder, old = club.founder, club.network
        signed = (await founder.propose(release="latest"))["changes"]["release"]["would_be"]
        digest, credits, job = await old.digest(), await old.credits(), await old.job()
        assert (signed["step"], signed["model_digest"]) == (STEP, digest)
        assert signed["score"]["loss"] == job["scores"][-1]["loss"]

        moved = await club.replace(add="xy")
        assert {name: row["step"] for name, row in moved.items()} == {"small": STEP, "small-7": 0}
        assert await founder.migrate() == list(moved.values())
        assert "network small: the governors are moving it" in caplog.text
        assert "must run" not in caplog.text
        released = await club.bob.network((await founder.charter())["release"]["network_id"])
        assert released.info.network_id == moved["small-7"]["network_id"]
        await asyncio.sleep(60)  # for the replication of datasets
        await club.kill("a")

        new = await founder.network("small")
        assert open_manifest(new.info.manifest).orchestrators == club.ids("axy")
        assert new.info.lineage[1:] == (old.info.network_id,)
        assert (await new.digest(), await new.credits()) == (digest, credits)
        assert await club.bob.verify_release() == signed
        with pytest.raises(UsageError, match="governors must first"):
            await (await founder.network("small-7")).cancel()
        await club.train(resume=False)
        assert sum(row["steps"] for row in await new.credits()) > credits[0]["steps"]
        await founder.propose(release="latest")  # of the successor
        listed = await founder.releases()
        assert [(row["step"], bool(row["score"])) for row in listed] == [(7, True), (14, False)]
        assert await club.bob.verify_release(step=STEP) == signed


@pytest.mark.more
async def test_the_start_of_the_last_run_moves_too(tmp_path: Path) -> None:
    async with founded(tmp_path, "a") as club:
        await club.train()
        good = await club.network.digest()
        await club.network.train(data(), epochs=9, batch_size=8)
        await club.replace(add="x", remove="a")
        await club.kill("a")
        new = await club.founder.network("small")
        assert [row["step"] for row in await new.commits() if row["run_start"]] == [STEP]
        await new.revert(STEP)
        assert await new.digest() == good


@pytest.mark.parametrize(
    ("trusted", "dead"), [("abc", "bc"), pytest.param("abcde", "abc", marks=pytest.mark.more)]
)
@pytest.mark.more
async def test_one_proposal_revives_a_job_without_a_majority(
    tmp_path: Path, trusted: str, dead: str
) -> None:
    """Only governors may export, which holders cannot look up in a log without a quorum."""
    async with founded(tmp_path, trusted, access={"train": "owner", "export": "owner"}) as club:
        twin = await club.founder.submit(SMALL | {"name": "twin"})
        await twin.begin_job(data(), epochs=10, batch_size=8, seed=3, lr=0.05)
        wanted = (await ended(twin))["model_digest"]
        await twin.cancel()
        await club.network.begin_job(data(), epochs=10, batch_size=8, seed=3, lr=0.05)
        while not (await club.network.status()).committed_step:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        await club.kill(dead)

        moved = await club.replace(add="x", remove=dead)
        assert list(moved) == ["small"]
        assert moved["small"]["resumed"]
        assert 0 < moved["small"]["step"] < 70
        assert (await ended(await club.founder.network("small")))["model_digest"] == wanted


async def test_interrupted_migration_is_finished_and_the_old_states_are_deleted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with founded(tmp_path, "a") as club:
        await club.train()
        digest, old = await club.network.digest(), club.network.info.network_id

        async def interrupted(*args: object, **more: object) -> None:
            raise UnreachableError("the link broke")

        for step in ("_submit", "_copy_names"):
            with monkeypatch.context() as patch:
                patch.setattr(migration._Migration, step, interrupted)
                work = club.replace("x", "a") if step == "_submit" else club.founder.migrate()
                with pytest.raises(RemoteError, match="run `p2pnet charter migrate` to finish"):
                    await work
            if step == "_submit":
                with pytest.raises(UsageError, match="still on the former trusted nodes"):
                    await club.founder.network("small")
                with pytest.raises(UsageError, match="only its governors"):
                    await club.bob.migrate()
                await club.swarm["a"].blobs.reclaimer._sweep()
                assert old in club.swarm["a"].blobs.local.retention.owners()
        assert [row["predecessor"] for row in await club.founder.migrate()] == [old]
        await club.swarm["a"].blobs.reclaimer._sweep()  # periodic: a removed node takes no hint
        assert old not in club.swarm["a"].blobs.local.retention.owners()

        await club.replace("a", "x")  # the first network does not return with its node
        new = await club.founder.network("small")
        assert (len(new.info.lineage), await new.digest()) == (3, digest)


async def test_lost_states_fall_back_to_the_commit_before(tmp_path: Path) -> None:
    async with founded(tmp_path, "a") as club:
        await club.train()
        history = await club.swarm.log_of(club.network.info.network_id)
        last, before = history.commit.states["out"], history.before
        club.swarm["a"].blobs.local.store.drop(last.digest.hex())
        assert (await club.replace("xy"))["small"]["step"] == before.step


async def test_governors_are_added_by_name_and_a_removed_one_owns_nothing(tmp_path: Path) -> None:
    async with founded(tmp_path, "a") as club:
        founder, bob = club.founder, club.bob
        await club.train()
        with pytest.raises(UnconfirmedError, match=r"z \(….*as a governor"):
            await founder.propose(add_governors="z")
        with pytest.raises(UsageError, match="not the fingerprint"):
            await founder.propose(add_governors="z", fingerprints=fingerprint(*club.ids("z")))
        key = bob.owner().peer_id
        await founder.propose(add_governors="z", threshold=2, fingerprints=fingerprint(key))
        assert (await bob.sign())["stage"] == "decided"  # his own key needs no confirmation

        await founder.propose(add_trusted=club.ids("x"), remove_trusted="a")  # nor does a full id
        with pytest.raises(UnconfirmedError, match=r"x \(….*as a trusted node"):
            await bob.sign()
        await founder.propose(remove_governors=founder.owner().peer_id[-6:], threshold=1)
        with pytest.raises(UsageError, match="several proposals are open"):
            await bob.sign()
        row = await bob.sign((await bob.proposals())[0]["id"])
        assert [each["step"] for each in row["migrated"]] == [STEP]
        assert (await bob.network("small")).info.manifest.public_key == bob.owner().public_key
        with pytest.raises(UsageError):
            await club.train(resume=False)
        with pytest.raises(NotFoundError, match="no proposal is open"):
            await bob.sign()
        assert (await bob.community())["governors"] == [{"key": key, "name": "z"}]


@pytest.mark.more
async def test_another_governor_stops_a_job_and_releases_an_earlier_commit(tmp_path: Path) -> None:
    async with founded(tmp_path, "a") as club:
        await club.train()
        await club.train(resume=False)
        await club.network.begin_job(data(), epochs=1000, batch_size=8)
        seen, key = await club.bob.network("small"), club.bob.owner().peer_id
        with pytest.raises(UsageError, match="or a governor can end it"):
            await seen.stop_job()
        await club.founder.propose(add_governors=key)
        await seen.stop_job()
        job = await seen.job()
        assert (job["state"], job["detail"]) == ("stopped", f"stopped by the governor {key}")
        with pytest.raises(UsageError, match=r"only its owner.*propose --release STEP --of small"):
            await seen.revert()
        await asyncio.sleep(10)  # in virtual time, for the steps that were fed already
        step = (await seen.commits())[0]["step"]
        assert step < (await seen.status()).committed_step
        row = await club.bob.propose(release=step, of="small")
        assert (row["stage"], row["changes"]["release"]["would_be"]["step"]) == ("decided", step)


@pytest.mark.medium
async def test_a_lift_survives_the_replacement_of_all_trusted_nodes(tmp_path: Path) -> None:
    async with FedSwarm(tmp_path, "axyz") as swarm:
        club = Club(swarm, "a")
        for name in "xy":
            node = swarm[name]
            node.host.faults.pseudo_gradient = Faults(node.emit, "always").pseudo_gradient
        network = await submitted(swarm, **ROUNDS, hosts_min=1)
        await network.begin_job(round_data(), epochs=EPOCHS, batch_size=BATCH)
        await ended(network)
        assert len(await network.quarantined()) == 2
        await network.pardon(swarm["x"].peer_id)
        await asyncio.sleep(5)
        await club.replace(add="z", remove="a")
        await club.kill("a")
        moved = await club.founder.network("small")
        assert [row["peer_id"] for row in await moved.quarantined()] == club.ids("y")


async def with_two_governors(swarm: FedSwarm) -> Club:
    """Bob has revoked x and y, and the founder y."""
    club = Club(swarm, "a")
    await club.founder.propose(add_governors=club.bob.owner().peer_id, threshold=1)
    for user, hosts in ((club.bob, "xy"), (club.founder, "y")):
        await revoke(user.session, user.owner(), club.ids(hosts))
    return club


@pytest.mark.parametrize("is_founder_asked", [True, False])
async def test_a_removed_governors_revocations_stay_in_force(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, is_founder_asked: bool
) -> None:
    async with FedSwarm(tmp_path, "axyz") as swarm:
        club = await with_two_governors(swarm)
        bob, heir = club.bob.owner().peer_id, User(swarm, "heir", club.bob.session.lists)
        if is_founder_asked:
            await club.founder.propose(remove_governors=bob)
        else:
            await club.bob.propose(remove_governors=bob, add_governors=heir.owner().peer_id)
            await heir.sign()
        assert bob not in swarm.community.governors
        await club.founder.propose(verifiers=2)
        for name in "xyz":
            host, now_ms = swarm[name].peer_id, wall_ms()
            credential = credentials.issue(club.founder.owner(), host, now_ms, 10**6)
            shown = [credential.SerializeToString()]
            assert swarm.community.may_compute(host, shown, now_ms) == (name == "z")
        assert "lapse" not in caplog.text


async def test_a_signer_takes_over_the_revocations_for_which_the_charter_has_no_room(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(handover, "REVOKED_HOSTS_MAX", 0)
    async with FedSwarm(tmp_path, "axyz") as swarm:
        club = await with_two_governors(swarm)
        await club.founder.propose(remove_governors=club.bob.owner().peer_id)
        remaining = [club.founder.owner().peer_id]
        assert await revoked_by(club.founder.session, remaining) == {*club.ids("xy")}


async def test_too_many_revocations_do_not_keep_a_governor_in_office(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(handover, "REVOKED_HOSTS_MAX", 0)
    async with FedSwarm(tmp_path, "axyz") as swarm:
        club = await with_two_governors(swarm)
        others = [keypair_of(f"host {number}").peer_id for number in range(OWNERS_MAX - 1)]
        await revoke(club.founder.session, club.founder.owner(), others)
        row = await club.founder.propose(remove_governors=club.bob.owner().peer_id)
        assert row["stage"] == "decided"
        assert f"another governor's credential: {swarm['x'].peer_id}. To" in caplog.text


@pytest.mark.medium
async def test_release_with_a_false_score_or_without_content_is_not_signed(tmp_path: Path) -> None:
    bob = keypair_of("user of z").peer_id
    async with founded(tmp_path, "a") as club:
        founder = club.founder
        await founder.propose(add_governors=bob, threshold=2)
        await club.bob.sign()
        await club.train(validation=data())
        right = await releases.release(
            founder.session, founder.owner(), club.network.info, STEP, {}
        )
        for change, why in (
            ({"score": log_pb2.JobScore(step=STEP, loss=0.001)}, "claims a validation score"),
            ({"content": b""}, "is not pinned"),
            ({"content": b"x" * 32}, "is not pinned"),
        ):
            fields = {field.name: value for field, value in right.ListFields()}
            changes = Changes(release=type(right)(**fields | change))
            row = await charters.propose(founder.session, founder.owner(), club.id, changes)
            with pytest.raises(ForgedError, match=why):
                await club.bob.sign(row["id"])
        row = await founder.propose(release=STEP)
        assert (await club.bob.sign(row["id"]))["stage"] == "decided"


@pytest.mark.more
async def test_an_adapter_in_rounds_moves_with_its_base_and_its_release(
    model: Path,  # noqa: F811
    tmp_path: Path,
) -> None:
    async with founded(tmp_path, "a") as club:
        founder = club.founder
        await club.network.cancel()
        base = await founder.import_model(model, name="lm")
        tuned = await base.adapter(2, lr=0.02, rounds=2, name="tuned")
        await tuned.train((TOKENS, TOKENS), batch_size=8, validation=(TOKENS, TOKENS))
        signed = (await founder.propose(release="latest"))["changes"]["release"]["would_be"]
        assert signed["score"]["loss"] > 0
        for node in club.swarm.nodes.values():  # or the job would end before the move
            slow_down(node, 1.0)
        await tuned.begin_job((TOKENS, TOKENS), batch_size=8, epochs=3)
        while (await tuned.status()).committed_step <= signed["step"]:  # noqa: ASYNC110
            await asyncio.sleep(0.01)

        moved = await club.replace(add="x", remove="a")
        assert list(moved) == [signed["name"], "tuned", "lm"]
        assert moved["tuned"]["resumed"]
        await club.kill("a")
        tuned = await founder.network("tuned")
        await ended(tuned)
        assert (await tuned.status()).committed_step == 4 * STEP
        await (await club.bob.network("club")).export(tmp_path / "adapter")
        assert await club.bob.verify_release(tmp_path / "adapter") == signed
        assert (await founder.propose(release="latest", compare=False))["stage"] == "decided"
