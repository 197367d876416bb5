"""R36: releases learn their corrections, keep what the model knew, and warn of harm.

Full form: `python -m benchmarks.corrections`, with SmolLM2 on a real node. Short form: two releases
of two corrections each in memory, with a tiny model whose only skill is to name a question's
letter. The mutant is the same job without rehearsal.
"""

from __future__ import annotations

import asyncio
from itertools import product
from pathlib import Path
from typing import Any

import pytest
import torch
from community_club import Club
from job_swarm import FedSwarm
from scripted_model import END, as_published, published, tokenizer_files

from p2pnet import AsyncNetwork
from p2pnet.cli.community.releases import _comparison_text, _release_text
from p2pnet.errors import WorseReleaseError
from p2pnet.language.text.tokenizer import PretrainedTokenizer
from p2pnet.training.quality import comparison, rehearsal_data
from p2pnet.training.quality.ordinary_questions import Question

pytestmark = [pytest.mark.runs_on("virtual asyncio"), pytest.mark.more]

KNOWN = {f"{digit}{letter}?": letter.upper() for digit, letter in product(range(8), "abcdefgh")}
COMPARED, HELD_OUT = list(KNOWN)[::3], list(KNOWN)[1::9]
SHORT_TEMPLATE = (
    "{% for m in messages %}{% if m.role == 'user' %}<{{ m.content }}>"
    "{% else %}{{ m.content }}<|im_end|>{% endif %}{% endfor %}"
)
WEEKS = [{"1x?": "C", "2y?": "D"}, {"3z?": "E", "1x?": "H"}]


def write_base(path: Path) -> Path:
    """Trains the base on whole conversations, so that it can also write questions."""
    published(path, layers=1, hidden_size=64)
    (path / "chat_template.jinja").write_text(SHORT_TEMPLATE)
    model, tokenizer = as_published(path), PretrainedTokenizer(tokenizer_files())
    tokens = torch.tensor([tokenizer.encode(f"<{asked}>{KNOWN[asked]}{END}") for asked in KNOWN])
    model.lm_head.weight.requires_grad_(False).mul_(10)  # so that unseen tokens stay distinct
    model.model.norm.weight.data.mul_(2)
    optimizer = torch.optim.Adam(model.parameters(), 0.002)
    for _ in range(120):
        optimizer.zero_grad()
        output = model(tokens, labels=tokens)
        reply_loss = torch.nn.functional.cross_entropy(output.logits[:, -3], tokens[:, -2])
        (output.loss + reply_loss).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1)
        optimizer.step()
    model.save_pretrained(path)
    return path


def conversations(replies: dict[str, str]) -> list[dict[str, Any]]:
    return [
        {"messages": [{"role": "user", "content": asked}, {"role": "assistant", "content": reply}]}
        for asked, reply in replies.items()
    ]


async def replies_of(model: AsyncNetwork, questions: Any) -> dict[str, str]:
    return {
        question: "".join([piece async for piece in model.chat(question, tokens=4, temperature=0)])
        for question in questions
    }


async def test_r36(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    ordinary = [Question(text, (KNOWN[text],)) for text in COMPARED]
    monkeypatch.setattr(comparison, "ordinary_questions", lambda: ordinary)
    monkeypatch.setattr(rehearsal_data, "is_ordinary", [*COMPARED, *HELD_OUT].__contains__)
    monkeypatch.setattr(rehearsal_data, "OWN_CONVERSATIONS_MAX", 48)
    async with FedSwarm(tmp_path / "swarm", "az") as swarm:
        club = Club(swarm, "a")
        ann = club.founder
        ann.session.reply_cache = tmp_path / "replies"
        base = await ann.import_model(write_base(tmp_path / "model"), name="tiny")

        async def release(name: str, **options: Any) -> tuple[dict[str, Any], int]:
            """Returns the comparison, and the right replies to the held-out questions."""
            await (await base.adapter(8, lr=0.005, name=name)).train(epochs="auto", **options)
            if name == "harmful":
                with pytest.raises(WorseReleaseError) as stop:
                    await ann.propose(release="best", of=name)
                await ann.propose(release="best", of=name, compare=False)
                compared = stop.value.comparison
            else:
                compared = (await ann.propose(release="best", of=name))["comparison"]
            replies = await replies_of(await ann.network(club.id), HELD_OUT)
            return compared, len(replies.items() & KNOWN.items())

        taught: dict[str, str] = {}
        for week, corrections in enumerate(WEEKS):
            await asyncio.sleep(1)  # in virtual time, so that the datasets differ in their dates
            await ann.register_data(f"data{week}", conversations(corrections))
            await ann.propose(add_data=[f"data{week}"])
            compared, kept = await release(f"week{week}", rehearsal="auto")
            taught |= corrections
            assert await replies_of(await ann.network(club.id), taught) == taught
            assert kept >= 0.9 * len(HELD_OUT)
            assert compared["worse_than"] == []
            assert compared["replies"]["new"]["after"] == len(corrections)
            assert compared["replies"]["new"]["before"] < len(corrections)
            assert compared["replies"]["earlier"]["after"] == week

        compared, kept = await release("harmful", rehearsal=0)
        assert kept < 0.9 * len(HELD_OUT)
        assert (compared["worse"], compared["replies"]["worse"]) == (True, ["ordinary", "drift"])
        assert "warning: harmful-60 is worse than week1-60" in list(_comparison_text(compared))[-1]
        # Three releases, the base, its rehearsal, and the digests of merges.
        assert len(list(ann.session.reply_cache.iterdir())) == 6
        listed = ["\n".join(_release_text(row)) for row in await club.bob.releases()]
        assert "Against tiny: right on 2 of 2 new examples" in listed[0]
        assert "It is worse than week1-60" in listed[2]
        await (await ann.network(f"{club.id}@v2")).export(tmp_path / "exported")
        card = (tmp_path / "exported" / "README.md").read_text()
        assert "1 of 1 earlier examples" in card
        assert "rehearsed per step `4`" in card
