"""What an author withdraws leaves the mix at once and every disk soon, and nothing else does."""

from __future__ import annotations

import asyncio
import errno
import shutil
from copy import deepcopy
from pathlib import Path

import pytest
from communities import amended
from community_club import founded
from data_contributions import Members, community, contribute, disks_with_secret, example, trained
from job_swarm import data
from small_network import SMALL

from p2pnet import AsyncClient
from p2pnet.base.clock import wall_ms
from p2pnet.client import datasets
from p2pnet.client.rejections import rejections
from p2pnet.client.withdrawals import withdrawals
from p2pnet.community.dataset_withdrawal import report_lines
from p2pnet.dashboard.community_poller import waiting_datasets
from p2pnet.dashboard.governing.actions import Withdraw
from p2pnet.errors import NotFoundError, P2PNetError, UsageError
from p2pnet.language.data.sources import ProgramRecords
from p2pnet.language.feedback import contributing
from p2pnet.language.feedback.saved_examples import example_id
from p2pnet.records.datasets import sign_dataset
from p2pnet.records.withdrawal_statements import Removal, sign_statement
from p2pnet.storage import contributions, own_withdrawals, withdrawal_table
from p2pnet.storage.cached_replies import cleared_for_ms
from p2pnet.storage.dataset_service import UPKEEP_S
from p2pnet.storage.volunteer_cache import EVICT_EVERY_S, VolunteerCache
from p2pnet.training.feeder.batch_sender import BatchSender
from p2pnet.v1.data_pb2 import DropDatasetRequest

pytestmark = pytest.mark.runs_on("virtual asyncio")

A, B, C = (example(question, "yes") for question in "abc")
SECRET = example("s", "in hospital")
SETTLED_S = 3 * UPKEEP_S


async def test_an_example_goes_from_every_version_and_excerpt(tmp_path: Path) -> None:
    async with community(tmp_path) as club:
        await club.propose(
            add_data=[await contribute(club.eve, SECRET, A), await contribute(club.bob, A)]
        )
        second = await contribute(club.eve, A, B, SECRET, C)
        await club.propose(add_data=f"{second}#without=1#weight=2")
        assert await trained(club) == ["a", "asc2"]
        row = await club.eve.withdraw_data(second, examples=[2])
        assert [each["examples"] for each in row["datasets"]] == [1, 1, 1]
        assert await trained(club) == ["a", "ac2"]
        assert not disks_with_secret(tmp_path)
        assert await waiting_datasets(club.ann.session) == []
        last = await contributing.last_contribution(club.eve.session, club.eve.owner())
        assert (last["records"], last["excerpt_in_mix"]) == (3, True)

        await club.propose(add_data=await contribute(club.eve, A, B, C, example("d", "yes")))
        assert await trained(club) == ["a", "acd2"], "it replaces the remainder, and b stays out"
        assert len(club.swarm.community.signed_mix) == 2


async def test_an_edit_waits_for_review_unless_its_author_withdraws_the_old_text(
    tmp_path: Path,
) -> None:
    async with community(tmp_path) as club:
        eve, edited = club.eve, example("s", "away")
        pairs = example("p", "good", "in hospital"), example("p", "good", "bad")
        await club.propose(
            add_data=[await contribute(eve, SECRET, A, pairs[0]), await contribute(club.bob, B)]
        )
        await contribute(eve, edited, A, pairs[1])
        assert await trained(club) == ["b", "sap"]
        assert await withdrawals(eve.session) == []

        present = {example_id(each): each for each in (edited, A, pairs[1])}
        await contributing.take_back_earlier(eve.session, eve.owner(), eve.data_dir, present)
        assert await trained(club) == ["a", "b"], "the edits wait for a governor"
        assert not disks_with_secret(tmp_path)
        assert (await contributing.last_contribution(eve.session, eve.owner()))["records"] == 3
        await contributing.take_back(eve.session, eve.owner(), eve.data_dir)
        assert await trained(club) == ["b"]
        assert len(await club.ann.datasets()) == 1


async def test_an_edited_example_is_withdrawn_with_its_earlier_wording(tmp_path: Path) -> None:
    async with community(tmp_path) as club:
        eve, edited = club.eve, example("s", "away")
        await club.propose(add_data=await contribute(eve, SECRET, A))
        await contribute(eve, edited, A)
        await contributing.take_back(eve.session, eve.owner(), eve.data_dir, [example_id(edited)])
        assert await trained(club) == ["a"]
        assert not disks_with_secret(tmp_path)


async def test_a_governor_withdraws_for_a_member_and_nobody_else_can(tmp_path: Path) -> None:
    async with community(tmp_path) as club:
        eves = (await club.eve.register_data("faq", [A, SECRET, B, SECRET]))["dataset_id"]
        await club.eve.register_data("table", data())
        await club.ann.register_data("own", [C])
        await club.propose(add_data=["faq", "own"])
        eve, ann = club.eve.owner().peer_id, club.ann.owner().peer_id
        for user, name, examples, author, words in (
            (club.bob, "faq", None, "", "another author"),
            (club.bob, "", None, eve, "only its author or a governor"),
            (club.bob, "faq", [0], eve, "only its author or a governor"),
            (club.eve, "", None, ann, "only by that governor"),
            (club.ann, "", None, "nobody", "not the author"),
            (club.eve, "missing", None, "", "not training data"),
            (club.eve, "faq", [4], "", "has 4 examples"),
            (club.eve, "faq", [], "", "numbers of its examples"),
            (club.eve, "table", [0], "", "no conversations"),
        ):
            with pytest.raises((UsageError, NotFoundError), match=words):
                await user.withdraw_data(name, examples=examples, author=author)
        forged = sign_statement(club.bob.owner(), club.charter, wall_ms(), [Removal(eves)]).signed
        assert (await club.swarm.ask("a", DropDatasetRequest(withdrawal=forged))).refusal.detail
        await club.swarm.ask("a", DropDatasetRequest(withdrawal=forged, is_repeated=True))
        assert await trained(club) == ["asbs", "c"]

        row = await club.ann.withdraw_data("faq", examples=[1], author=eve)
        rest = row["datasets"][0]["remainder"]
        with pytest.raises(UsageError, match=f"new numbers: see `p2pnet data read {rest}`"):
            await club.ann.withdraw_data("faq", examples=[1], author=eve)
        assert await trained(club) == ["ab", "c"]
        await club.eve.withdraw_data(rest, examples=[0])
        assert await trained(club) == ["b", "c"]
        await club.ann.withdraw_data(author=eve)
        assert [row["name"] for row in await club.ann.datasets()] == ["own"]
        assert "nothing to withdraw" in next(report_lines(await club.eve.withdraw_data()))


async def test_the_dashboards_button_withdraws_as_its_command_would(tmp_path: Path) -> None:
    async with community(tmp_path) as club:
        await club.propose(add_data=[eves := await contribute(club.eve, A, B, C)])
        await club.eve.register_data("waiting", [SECRET])
        some, eve = Withdraw(dataset=eves, examples=(0, 2)), club.eve.owner().peer_id
        assert some.command() == ["data", "withdraw", eves, "--examples", "0,2"]
        assert "2 examples" in (await some.run(club.eve))["lines"][0]
        assert await trained(club) == ["b"]
        everything = Withdraw(dataset=eves, author=eve, everything=True)
        assert everything.command() == ["data", "withdraw", "--from", eve]
        await everything.run(club.ann)
        assert await club.ann.datasets() == []


@pytest.mark.parametrize("forgery", ["text", "order", "date"])
async def test_a_remainder_brings_nothing_new(tmp_path: Path, forgery: str) -> None:
    async with community(tmp_path) as club:
        session, key = club.eve.session, club.eve.owner()
        await club.eve.register_data("faq", [A, B, C])
        await club.propose(add_data="faq")
        whole, _ = await datasets.existing(session, "faq")
        records = {"text": [A, SECRET], "order": [B, A], "date": [A, B]}[forgery]
        samples, facts = ProgramRecords(records).stored()
        facts.records.remainder_of = whole.dataset_id
        about = deepcopy((await datasets.sign(key, "faq", samples, facts)).about)
        about.created_at_ms = whole.about.created_at_ms + (forgery == "date")
        with pytest.raises(P2PNetError):
            await datasets.upload(session, sign_dataset(key, about), samples)
        removal = Removal(whole.dataset_id, whole, frozenset([2]), sign_dataset(key, about))
        statement = sign_statement(key, club.charter, wall_ms(), [removal])
        reply = await club.swarm.ask("a", DropDatasetRequest(withdrawal=statement.signed))
        assert "remainder is invalid" in reply.refusal.detail
        assert await trained(club) == ["abc"]


async def test_no_limit_and_no_proposal_prevents_a_withdrawal(tmp_path: Path) -> None:
    async with community(tmp_path) as club:
        await club.eve.register_data("faq", [A, SECRET])
        faq, _ = await datasets.existing(club.eve.session, "faq")
        await datasets.keep_for_proposal(club.ann.session, club.swarm.community, faq, 2**50)
        await club.propose(member_data_bytes=0)
        await club.eve.withdraw_data("faq", examples=[1])
        club.swarm.adopt(
            amended(club.swarm.community, club.ann.owner(), datasets=(faq.dataset_id,))
        )
        assert await trained(club) == ["a"]


async def two_trusted(club: Members) -> None:
    trust = (club.swarm["b"].peer_id,)
    club.swarm.adopt(amended(club.swarm.community, club.ann.owner(), trust=trust))
    await asyncio.sleep(SETTLED_S)


async def test_it_stays_gone_after_restarts_and_a_restored_backup(tmp_path: Path) -> None:
    async with community(tmp_path / "nodes") as club:
        await club.eve.register_data("faq", [A, SECRET])
        await club.propose(add_data="faq")
        await two_trusted(club)
        faq, _ = await datasets.existing(club.eve.session, "faq")
        shutil.copytree(tmp_path / "nodes" / "b", tmp_path / "backup")
        await club.eve.withdraw_data("faq", examples=[1])
        club.swarm.kill(club.swarm["b"].peer_id)
        await asyncio.sleep(SETTLED_S)
        shutil.rmtree(tmp_path / "nodes" / "b")
        shutil.copytree(tmp_path / "backup", tmp_path / "nodes" / "b")
        club.swarm["a"].machine.restart()
        club.swarm.restart(club.swarm["b"].peer_id)
        assert disks_with_secret(tmp_path / "nodes") == {"b"}
        await asyncio.sleep(SETTLED_S)
        assert not disks_with_secret(tmp_path / "nodes")
        assert len((await club.ann.dataset("faq"))["keepers"]) == 2
        assert await trained(club) == ["a"]
        with pytest.raises(P2PNetError, match="withdrawn"):
            await datasets.upload(club.eve.session, faq, ProgramRecords([A, SECRET]).stored()[0])


async def test_a_former_trusted_node_and_a_governors_cache_delete_it(tmp_path: Path) -> None:
    async with community(tmp_path) as club:
        await club.propose(add_data=(eves := await contribute(club.eve, A, SECRET)))
        await two_trusted(club)
        former, replies = club.swarm["b"], tmp_path / "replies"
        club.swarm.kill(former.peer_id)
        club.swarm.adopt(
            amended(club.swarm.community, club.ann.owner(), distrust=(former.peer_id,))
        )
        replies.mkdir()
        (replies / ("0" * 64)).write_text("in hospital")
        await asyncio.sleep(SETTLED_S)
        await club.eve.withdraw_data(eves, examples=[1])
        club.swarm.restart(former.peer_id)

        async def follow() -> None:
            VolunteerCache(former, former.blobs, replies=replies).start()

        await former.run(follow())
        assert disks_with_secret(tmp_path) == {"b", "replies"}
        await asyncio.sleep(EVICT_EVERY_S + 1)
        assert not disks_with_secret(tmp_path)
        assert cleared_for_ms(replies)


async def test_a_trusted_node_without_storage_knows_the_withdrawals(tmp_path: Path) -> None:
    async with founded(tmp_path, "a") as club:
        club.swarm["x"].datasets._enabled = False  # as with `--memory 0`
        before = await contribute(club.bob, A)
        await club.founder.propose(add_data=before)
        await club.bob.withdraw_data()
        await club.replace(add="x")
        after = await contribute(club.bob, B)
        await club.founder.propose(add_data=after)
        await club.bob.withdraw_data()
        await asyncio.sleep(SETTLED_S)
        await club.kill("a")
        assert {each.dataset_id for each in await withdrawals(club.bob.session)} == {before, after}


async def test_an_expired_version_is_withdrawn_too(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(contributions, "PENDING_MS", 10_000)
    async with community(tmp_path) as club:
        await club.propose(add_data=(first := await contribute(club.eve, SECRET)))
        await club.propose(add_data=(second := await contribute(club.eve, SECRET, A)))
        await asyncio.sleep(SETTLED_S)
        assert len(await club.ann.datasets()) == 1
        assert await withdrawals(club.ann.session) == []
        await club.eve.withdraw_data()
        assert {each.dataset_id for each in await withdrawals(club.ann.session)} == {first, second}


async def test_one_author_stops_at_most_two_jobs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The jobs get no batches: on one host, steps take no virtual time, so that would stand still.
    monkeypatch.setattr(BatchSender, "_send_batches", lambda *_: asyncio.Event().wait())

    async def register(user: AsyncClient, name: str) -> str:
        x, y = data()
        return str((await user.register_data(name, (x + len(name), y)))["dataset_id"])

    async with community(tmp_path) as club:
        bobs = await register(club.bob, "bobs")
        await club.propose(add_data=[bobs, *[await register(club.eve, "e" * n) for n in (1, 2, 3)]])
        network = await club.ann.submit(SMALL, hosts_min=1)
        for name in ("e", "ee"):
            await asyncio.sleep(1)
            await network.begin_job(await club.ann.training_mix(), epochs=10**6)
            row = await club.eve.withdraw_data(name)
            assert (row["jobs"], len(row["copies"])) == ([network.name], 1)
            assert "withdrawn" in (await network.job())["detail"]
        assert await club.ann.training_mix() == [f"mem://{bobs}"]
        await network.begin_job(await club.ann.training_mix(), epochs=10**6)
        assert (await club.eve.withdraw_data())["jobs"] == []


async def test_the_table_is_bounded_but_keeps_the_mix(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for limit in ("WITHDRAWALS_MAX", "UNACCEPTED_WITHDRAWALS_MAX", "REMAINDERS_MAX"):
        monkeypatch.setattr(withdrawal_table, limit, 2)
    async with community(tmp_path) as club:
        await club.eve.register_data("faq", [A, B, C, SECRET])
        await club.propose(add_data="faq")
        rest = "faq"
        for _ in range(2):
            rest = (await club.eve.withdraw_data(rest, examples=[0]))["datasets"][0]["remainder"]
        with pytest.raises(UsageError, match="withdraw the whole dataset"):
            await club.eve.withdraw_data(rest, examples=[0])
        for user in (club.bob, club.ann) * 4:
            await asyncio.sleep(1)
            await user.register_data("noise", [A])
            await user.withdraw_data("noise")
        assert len(await withdrawals(club.ann.session)) == 6
        assert await trained(club) == ["cs"]
        assert len(await club.ann.datasets()) == 1


@pytest.mark.parametrize("whose", ["users", "a"])
async def test_a_full_disk_is_named_and_the_withdrawal_can_be_repeated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, whose: str
) -> None:
    def full(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    async with community(tmp_path) as club:
        name = await contribute(club.eve, SECRET, A)
        await club.propose(add_data=name)
        with monkeypatch.context() as disk:
            disk.setattr("p2pnet.platforms.files.sync_file", full)
            if whose == "a":
                disk.setattr(own_withdrawals, "create_private", lambda *_: None)
            with pytest.raises(P2PNetError, match=r"(not withdrawn yet|cannot be saved).*No space"):
                await club.eve.withdraw_data(name, examples=[0])
        assert await trained(club) == ["sa"]
        await club.eve.withdraw_data(name, examples=[0])
        assert await trained(club) == ["a"]
        assert not disks_with_secret(tmp_path)


async def test_an_author_is_told_only_of_what_a_governor_has_withdrawn(tmp_path: Path) -> None:
    async with community(tmp_path) as club:
        eves, bobs = await contribute(club.eve, A, B), await contribute(club.bob, A)
        await club.propose(add_data=[f"{eves}#without=1", bobs])
        await club.bob.withdraw_data(bobs)
        await club.ann.withdraw_data(eves, author=club.eve.owner().peer_id)
        assert await rejections(club.bob.session, club.bob.owner()) == []
        (row,) = await rejections(club.eve.session, club.eve.owner())
        assert (row["dataset_id"], row["state"]) == (eves, "withdrawn")
        assert f"withdrew your contribution {row['name']}" in row["text"]
