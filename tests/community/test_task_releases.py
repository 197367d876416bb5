"""A task's release is compared by its whole replies on held-out rows."""

import pytest
from community_club import founded
from objective_jobs import write_model

from p2pnet.api.community.release_comparison import NO_DATA
from p2pnet.cli.community.releases import _comparison_text
from p2pnet.client import names
from p2pnet.data.labels import Names
from p2pnet.errors import WorseReleaseError

pytestmark = [pytest.mark.runs_on("virtual asyncio"), pytest.mark.more]

ROWS = [{"question": f"{number}?", "answer": "yes"} for number in range(12)]


async def always(club, base, label, **options):
    """An adapter with only one label, so that its score does not depend on its weights."""
    adapter = await base.adapter(2, name=f"says-{label}")
    await adapter.train(ROWS[:4], batch_size=4, **options)
    task = Names((label,), ("text",), "category", is_task=True)
    await names.keep(club.founder.session, adapter.info.network_id, club.founder.owner(), task)
    return adapter


async def compared(club, adapter, **options):
    proposal = await club.founder.propose(release="latest", of=adapter.name, **options)
    return proposal["comparison"]


async def test_releases_are_compared_on_held_out_rows(tmp_path):
    async with founded(tmp_path, "a") as club:
        base = await club.founder.import_model(write_model(tmp_path / "model"), name="tiny")
        good = await always(club, base, "yes", validation=ROWS[4:])
        bad = await always(club, base, "no")
        assert (await compared(club, bad, compare_only=True))["problem"] == NO_DATA

        first = await compared(club, good)
        assert (first["worse_than"], first["replies"]["ordinary"]["asked"]) == ([], 0)
        assert "8 of 8 right, 0 before" in "\n".join(_comparison_text(first))
        (release,) = await club.bob.releases()
        assert "right on 8 of 8 held-out rows (0 before)" in release["comparison"]["text"]
        released = await club.bob.network("club")
        assert [reply["text"] async for reply in released.replies(["1?"])] == ["yes"]
        await released.export(tmp_path / "export")
        card = (tmp_path / "export" / "README.md").read_text("utf-8")
        assert "on 8 held-out rows: 100.0% (95% confidence interval: 67.6% to" in card
        assert "type: exact_match\n      value: 1.0" in card

        second = await compared(club, bad, compare_only=True)
        assert (second["worse"], second["replies"]["held_out"]["lost"]) == (True, 8)
        with pytest.raises(WorseReleaseError, match="0 held-out rows right instead of 8"):
            await compared(club, bad)


async def test_a_task_that_replaces_a_chat_model_is_worse(tmp_path):
    (held_out := tmp_path / "test.csv").write_text("id,text,category\n1,Up?,yes\n2,Down?,no\n")
    async with founded(tmp_path, "a") as club:
        base = await club.founder.import_model(write_model(tmp_path / "model"), name="tiny")
        await club.founder.propose(release="latest", of="tiny")
        task = await always(club, base, "yes")
        with pytest.raises(WorseReleaseError, match="only does a task, and no longer chats"):
            await compared(club, task, validation=[str(held_out)])
        await compared(club, task, compare=False)
        stored = (await club.bob.releases())[-1]["comparison"]
    assert "1 of 2 held-out rows (0 before)" in stored["text"]
    assert stored["text"].startswith("It is worse than tiny-0")
    assert stored["worse"][0] == "chat"
    assert stored["ordinary"]["asked"]


async def test_a_classifier_that_replaces_a_chat_model_is_worse(tmp_path):
    async with founded(tmp_path, "a") as club:
        await club.founder.import_model(write_model(tmp_path / "model"), name="tiny")
        await club.founder.propose(release="latest", of="tiny")
        await club.train()
        with pytest.raises(WorseReleaseError, match="can chat, and this one cannot"):
            await compared(club, club.network)
