"""A community moves to a model with another vocabulary, and its corrections are still compared."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from community_club import Club
from job_swarm import FedSwarm
from objective_jobs import write_model

from p2pnet import AsyncNetwork
from p2pnet.errors import WorseReleaseError

pytestmark = [pytest.mark.runs_on("virtual asyncio"), pytest.mark.more]

FACTS = [{"question": f"{letter}?", "answer": "yes~~"} for letter in "abcd"]
HELD_OUT = [{"question": f"{letter}?", "answer": "yes~~"} for letter in "efgh"]
OTHER_TEMPLATE = (
    "{% for m in messages %}{% if m.role == 'user' %}<|im_start|>{{ m.content }}<|endoftext|>"
    "{% else %}{{ m.content }}<|im_end|>{% endif %}{% endfor %}"
)


def write_other_model(path: Path) -> Path:
    """Its bytes have other ids, it lacks the token for ~~, and it has another chat template."""
    file = write_model(path) / "tokenizer.json"
    tokenizer = json.loads(file.read_text())
    vocabulary = {text: 255 - number for text, number in tokenizer["model"]["vocab"].items()}
    tokenizer["model"] |= {"vocab": vocabulary, "merges": []}
    file.write_text(json.dumps(tokenizer))
    (path / "chat_template.jinja").write_text(OTHER_TEMPLATE)
    return path


async def taught(base: AsyncNetwork, name: str, rows: list[dict[str, str]] = FACTS) -> str:
    adapter = await base.adapter(8, lr=0.02, name=name, rounds=0)
    await adapter.train(rows * 40, batch_size=4, validation=HELD_OUT, rehearsal=0)
    return name


async def test_corrections_and_held_out_rows_are_compared_as_text(tmp_path: Path) -> None:
    async with FedSwarm(tmp_path / "swarm", "az") as swarm:
        ann = Club(swarm, "a").founder
        old = await ann.import_model(write_model(tmp_path / "old"), name="old")
        await ann.propose(release="latest", of=await taught(old, "week1"))

        new = await ann.import_model(write_other_model(tmp_path / "new"), name="new")
        with pytest.raises(
            WorseReleaseError, match="0 earlier examples right instead of 4"
        ) as stop:
            await ann.propose(release="latest", of="new")
        untrained = stop.value.comparison
        assert (untrained["loss_rises_clearly"], untrained["problem"]) == (True, None)
        forgotten = untrained["replies"]["changes"][0]
        assert (forgotten["kind"], forgotten["before"]) == ("forgotten", "yes~~")

        name = await taught(new, "week2")
        moved = (await ann.propose(release="latest", of=name, compare_only=True))["comparison"]
        counts = moved["replies"]["earlier"]
        assert [counts[key] for key in ("asked", "before", "after")] == [4, 4, 4]
        assert (moved["replies"]["new"]["total"], moved["replies"]["worse"]) == (0, [])
        score = await (await ann.network("club")).evaluate(HELD_OUT)
        assert (moved["samples"], score["answers"]) == (4, 4 * 5)
        assert moved["current"]["loss"] == pytest.approx(score["loss"] * 5 / 6, rel=1e-4)


async def test_a_release_inherits_the_examples_of_those_it_was_trained_from(tmp_path: Path) -> None:
    async with FedSwarm(tmp_path / "swarm", "az") as swarm:
        ann = Club(swarm, "a").founder
        base = await ann.import_model(write_model(tmp_path / "old"), name="old")
        totals = []
        for start, row in zip(("old", "club", "old"), FACTS, strict=False):
            adapter = await (await ann.network(start)).adapter(2, name=row["question"][0], rounds=0)
            await adapter.train([row], batch_size=1, rehearsal=0)
            await ann.propose(release="latest", of=adapter, compare=False)
            found = await ann.propose(release="latest", of=base, compare_only=True)
            totals.append(found["comparison"]["replies"]["earlier"]["total"])
    assert totals == [1, 2, 1]
