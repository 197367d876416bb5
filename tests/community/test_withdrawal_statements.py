"""A withdrawal is one statement: it covers all of a text, happens once, and outlasts any loss."""

from __future__ import annotations

import asyncio
import shutil
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest
from communities import amended
from data_contributions import (
    Members,
    community,
    contribute,
    disks_with_secret,
    example,
    follow_withdrawals,
    trained,
)
from memory_swarm import NOTICE_S

from p2pnet import AsyncClient
from p2pnet.client.withdrawals import withdrawals
from p2pnet.community.dataset_withdrawal import report_lines
from p2pnet.dashboard.community_poller import CommunityPoller
from p2pnet.dashboard.governing.actions import Compare, Result
from p2pnet.dashboard.governing.comparison_view import comparison_of
from p2pnet.dashboard.governing.runner import ActionRunner
from p2pnet.dashboard.watcher import Board
from p2pnet.errors import UsageError
from p2pnet.language.feedback.saved_examples import SavedExamples, new_example
from p2pnet.storage.dataset_service import UPKEEP_S
from p2pnet.storage.withdrawal_sender import RESEND_EVERY_S
from p2pnet.v1.data_pb2 import DropDatasetRequest

pytestmark = pytest.mark.runs_on("virtual asyncio")

A, B, C, D = (example(question, "yes") for question in "abcd")
SECRET = example("s", "in hospital")
SETTLED_S = 3 * max(UPKEEP_S, RESEND_EVERY_S)


async def accept(club: Members, name: str, *records: dict[str, Any]) -> str:
    """Eve's dataset enters the mix."""
    dataset_id = str((await club.eve.register_data(name, list(records)))["dataset_id"])
    await club.propose(add_data=dataset_id)
    return dataset_id


async def trust_b(club: Members) -> None:
    trust = (club.swarm["b"].peer_id,)
    club.swarm.adopt(amended(club.swarm.community, club.ann.owner(), trust=trust))
    await asyncio.sleep(SETTLED_S)


def turns(*texts: str) -> list[dict[str, str]]:
    return [{"role": ("user", "assistant")[at % 2], "content": it} for at, it in enumerate(texts)]


@pytest.mark.parametrize("trusted", ["a", "ab"])
async def test_withdrawals_at_once_delete_only_their_examples(tmp_path: Path, trusted: str) -> None:
    async with community(tmp_path) as club:
        faq, eve = await accept(club, "faq", A, B, SECRET, C, D), club.eve
        if "b" in trusted:
            await trust_b(club)
        await asyncio.gather(
            eve.withdraw_data(faq, examples=[0]),
            eve.withdraw_data("faq", examples=[2]),
            eve.withdraw_data(faq, examples=[2]),
            club.ann.withdraw_data(faq, examples=[3], author=eve.owner().peer_id),
        )
        await asyncio.sleep(SETTLED_S)
        assert await trained(club) == ["bd"]
        assert [len(row["keepers"]) for row in await club.ann.datasets()] == [len(trusted)]
        assert not disks_with_secret(tmp_path)


async def test_repeating_changes_nothing_and_an_id_keeps_its_numbers(tmp_path: Path) -> None:
    async with community(tmp_path) as club:
        faq = await accept(club, "faq", A, B, C, D)
        for numbers, left in ([1], "acd"), ([1], "acd"), ([1, 2], "ad"), ([3], "a"), ([2], "a"):
            await club.eve.withdraw_data(faq, examples=numbers)
            assert await trained(club) == [left]
        with pytest.raises(UsageError, match="new numbers"):  # the governor lacks Eve's statements
            await club.ann.withdraw_data(faq, examples=[0], author=club.eve.owner().peer_id)
        assert len((await club.eve.withdraw_data(faq))["datasets"]) == 1
        for name in (faq, "faq"):
            assert (await club.eve.withdraw_data(name))["datasets"] == []


@pytest.mark.parametrize("is_delivered", [False, True])
async def test_the_authors_node_finishes_an_interrupted_withdrawal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_delivered: bool
) -> None:
    async with community(tmp_path) as club:
        await accept(club, "spring", SECRET, A)
        await accept(club, "summer", B, SECRET)
        call = club.eve.session.call

        async def interrupted(peer_id: str, request: Any, *, timeout_s: float) -> Any:
            if not isinstance(request, DropDatasetRequest):
                return await call(peer_id, request, timeout_s=timeout_s)
            if is_delivered:
                await call(peer_id, request, timeout_s=timeout_s)
            raise InterruptedError

        monkeypatch.setattr(club.eve.session, "call", interrupted)
        with pytest.raises(InterruptedError):
            await club.eve.withdraw_data("spring", examples=[0])
        assert await trained(club) == (["a", "b"] if is_delivered else ["bs", "sa"])
        await follow_withdrawals(club.swarm["b"], club.eve)
        await asyncio.sleep(SETTLED_S)
        assert await trained(club) == ["a", "b"]
        assert not disks_with_secret(tmp_path)
        assert [each.suffix for each in (club.eve.data_dir / "withdrawals").iterdir()] == [""]


async def test_the_text_goes_in_every_format_and_nothing_else_does(tmp_path: Path) -> None:
    def instructed(system: str) -> dict[str, Any]:
        return {"messages": [{"role": "system", "content": system}, *turns("spam?", "yes")]}

    async with community(tmp_path) as club:
        await accept(club, "chats", {"messages": turns("s", "in hospital")}, A)
        await accept(club, "table", {"question": "s", "answer": "in  hospital"}, B)
        await accept(club, "plain", {"prompt": "s", "completion": " in hospital"}, C)
        await accept(club, "pairs", example("s", "fine", "in hospital"), example("s", "fine", "no"))
        await accept(club, "long", {"messages": turns("hi", "ho", "s", "in hospital")}, D)
        mails = await accept(club, "mails", instructed("x"), instructed("y"))
        await club.eve.withdraw_data("chats", examples=[0])
        await club.eve.withdraw_data(mails, examples=[0])
        assert await trained(club) == ["a", "b", "c", "d", "s", "y"]
        assert not disks_with_secret(tmp_path)


async def test_it_goes_from_saved_examples_and_their_earlier_turns(tmp_path: Path) -> None:
    async with community(tmp_path) as club:
        club.eve.data_dir.mkdir(parents=True)
        saved, system = SavedExamples(club.eve.data_dir), {"role": "system", "content": "Be brief."}
        later = new_example([system, *turns("s", "in hospital", "b")], "yes")
        for each in (SECRET, later, A):
            saved.save(each)
        await club.propose(add_data=(eves := await contribute(club.eve, SECRET, later, A)))
        told = " ".join(report_lines(await club.eve.withdraw_data(eves, examples=[0])))
        assert "earlier turn of 1 example" in told
        assert "own chats and files keep" in told
        assert await trained(club) == ["a"]
        shortened = new_example([system, *turns("b")], "yes")
        assert sorted(saved.read().values(), key=str) == sorted([shortened, A], key=str)
        assert not disks_with_secret(tmp_path)


@pytest.mark.parametrize("loss", ["backup", "table"])
async def test_a_lone_trusted_node_gets_lost_withdrawals_again(tmp_path: Path, loss: str) -> None:
    async with community(nodes := tmp_path / "nodes") as club:
        faq, node = await accept(club, "faq", A, SECRET, B, C, D), club.swarm["a"]
        await accept(club, "diary", example("t", "left the hospital"))
        shutil.copytree(nodes / "a", tmp_path / "backup")
        await club.eve.withdraw_data(faq, examples=[1])
        rest = (await club.ann.dataset("faq"))["dataset_id"]
        row = await club.ann.withdraw_data(rest, examples=[0], author=club.eve.owner().peer_id)
        await club.eve.withdraw_data(row["datasets"][0]["remainder"], examples=[0])
        await club.eve.withdraw_data("diary")
        before = {each.dataset_id: each.remainder for each in await withdrawals(club.ann.session)}

        club.swarm.kill(node.peer_id)
        await asyncio.sleep(SETTLED_S)
        if loss == "backup":
            shutil.rmtree(nodes / "a")
            shutil.copytree(tmp_path / "backup", nodes / "a")
        else:
            (nodes / "a" / "dataset_statuses").unlink()
        club.swarm.restart(node.peer_id)
        await asyncio.sleep(SETTLED_S)
        assert await withdrawals(club.ann.session) == []
        for user in (club.eve, club.ann):
            await follow_withdrawals(club.swarm["b"], user)
            await asyncio.sleep(SETTLED_S)
        after = await withdrawals(club.ann.session)
        assert {each.dataset_id: each.remainder for each in after if each.was_accepted} == before
        assert await trained(club) == ["cd"]
        assert not disks_with_secret(nodes)


@pytest.mark.parametrize("apart", ["offline", "backup"])
@pytest.mark.parametrize("then", ["nothing", "another", "all"])
async def test_withdrawals_that_missed_each_other_delete_only_their_examples(
    tmp_path: Path, apart: str, then: str
) -> None:
    async with community(nodes := tmp_path / "nodes") as club:
        swarm, eve = club.swarm, club.eve
        faq, a, b = await accept(club, "faq", A, B, SECRET, C, D), *(swarm[n].peer_id for n in "ab")
        if apart == "offline":
            await trust_b(club)
            swarm.kill(b)
            await asyncio.sleep(NOTICE_S)
        shutil.copytree(nodes / "a", tmp_path / "backup")
        await eve.withdraw_data(faq, examples=[2])
        if then != "nothing":
            await eve.withdraw_data(faq, examples=[3] if then == "another" else None)
        swarm.kill(a)
        await asyncio.sleep(NOTICE_S)
        if apart == "backup":
            shutil.rmtree(nodes / "a")
            shutil.copytree(tmp_path / "backup", nodes / "a")
        swarm.restart(a if apart == "backup" else b)
        await asyncio.sleep(SETTLED_S)
        await club.ann.withdraw_data(faq, examples=[0], author=eve.owner().peer_id)
        if apart == "offline":
            swarm.restart(a)
        else:
            await follow_withdrawals(swarm["b"], eve)
        await asyncio.sleep(2 * SETTLED_S)
        left = {"nothing": ["bcd"], "another": ["bd"], "all": []}[then]
        holders = [len(row["keepers"]) for row in await club.ann.datasets()]
        assert holders == [len(swarm.community.trusted)] * len(left)
        assert not left or await trained(club) == left
        assert not disks_with_secret(nodes)


async def test_a_damaged_statement_does_not_prevent_further_ones(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with community(tmp_path) as club:
        await accept(club, "faq", A, B, C)
        rest = (await club.eve.withdraw_data("faq", examples=[0]))["datasets"][0]["remainder"]
        (file,) = (club.eve.data_dir / "withdrawals").iterdir()
        file.write_bytes(file.read_bytes()[:-9])
        await club.eve.withdraw_data(rest, examples=[0])
        assert await trained(club) == ["c"]
        assert "only the trusted nodes know" in caplog.text


async def test_the_dashboard_deletes_comparisons_from_before_a_withdrawal(tmp_path: Path) -> None:
    class Quoting(Compare):
        async def run(self, client: AsyncClient) -> Result:
            return comparison_of(None) | {"changes": ["in hospital"]}

    async with community(tmp_path) as club:
        await accept(club, "faq", SECRET, A)
        runner = ActionRunner(lambda: nullcontext(club.ann))
        poller = CommunityPoller(club.ann.session, Board(), on_withdrawal=runner.delete_comparisons)
        earlier = runner.start(Quoting(model="week1", release="best"), {})
        await asyncio.sleep(SETTLED_S)
        await club.eve.withdraw_data("faq", examples=[0])
        await asyncio.sleep(1)
        later = runner.start(Quoting(model="week2", release="best"), {})
        await poller._withdrawn_weights(club.swarm.community)
        assert "hospital" not in str(earlier.to_json())
        assert "withdrawn" in earlier.error
        assert later.result
