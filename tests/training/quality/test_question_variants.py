"""A repeated question is varied, but never so that it asks for something else."""

from __future__ import annotations

import random
import re
from pathlib import Path

import pytest
from job_swarm import FedSwarm
from objective_jobs import Owner
from scripted_model import SPECIAL, published, tokenizer_files
from tokenizers import Tokenizer as Model
from tokenizers import decoders, models, pre_tokenizers, trainers

from p2pnet.client import datasets
from p2pnet.data.token_samples import samples_of
from p2pnet.language.text.tokenizer import PretrainedTokenizer
from p2pnet.training.quality.chat_format import ChatFormat
from p2pnet.training.quality.job_examples import examples_in
from p2pnet.training.quality.question_variants import QuestionVariants


@pytest.fixture(scope="module")
def files() -> dict[str, str]:
    """A tokenizer with a few common words."""
    model = Model(models.BPE())
    model.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    model.decoder = decoders.ByteLevel()
    alphabet = pre_tokenizers.ByteLevel.alphabet()
    trainer = trainers.BpeTrainer(initial_alphabet=alphabet, show_progress=False)
    model.train_from_iterator([" when where who is the not of"], trainer)
    model.add_special_tokens(list(SPECIAL))
    return tokenizer_files() | {"tokenizer.json": model.to_str(), "generation_config.json": "{}"}


def drawn(files: dict[str, str], question: str, *others: str) -> set[str]:
    pairs = [(text, number) for number, text in enumerate((question, *others))]
    variants, rng = QuestionVariants(PretrainedTokenizer(files), pairs), random.Random(0)
    return {variants.draw(question, 0, rng) for _ in range(40)} - {None}


def test_rare_words_numbers_and_negations_stay(files: dict[str, str]) -> None:
    variants = drawn(files, "Who is the guest of Atlas not in room 7?")
    assert len(variants) > 30
    for variant in variants:
        assert {"guest", "Atlas", "not", "7"} <= set(re.findall(r"\w+", variant))
    assert not any("not" in each for each in drawn(files, "Who is the guest?", "Is not he here?"))


def test_a_variant_keeps_what_tells_two_questions_apart(files: dict[str, str]) -> None:
    variants = drawn(files, "When is the exam?", "Where is the exam?")
    assert variants
    assert all("when" in variant for variant in variants)
    assert not drawn(files, "Is Ann taller than Bob?", "Is Bob taller than Ann?")


@pytest.mark.parametrize(
    "text",
    ["Translate the cat sat", 'What does "who is who" mean?', "What is 7 / 2?", "A. Is it B?"],
)
def test_only_plain_questions_are_varied(files: dict[str, str], text: str) -> None:
    assert not drawn(files, text)


@pytest.mark.runs_on("virtual asyncio")
@pytest.mark.more
async def test_a_job_trains_variants_and_comparisons_ask_the_originals(
    tmp_path: Path, files: dict[str, str]
) -> None:
    published(tmp_path / "model", layers=1, vocab_size=320)
    for name, text in files.items():
        (tmp_path / "model" / name).write_text(text)
    taught = {"When is the exam?": "In May", "Who is the cook?": "Ann"}
    rows = [{"question": question, "answer": answer} for question, answer in taught.items()]
    async with FedSwarm(tmp_path / "swarm", "a") as swarm:
        owner = Owner(swarm)
        base = await owner.import_model(tmp_path / "model", name="tiny")
        tuned = await base.fine_tune(rows, rehearsal=0, detach=True)
        await tuned.stop_job()
        job, chat = await tuned.job(), ChatFormat.of(await base.tokenizer())
        assert (job["steps"], job["epochs"]) == (60, 1)
        stored = await datasets.existing(owner.session, job["dataset"])
        x, y, _ = await datasets.download(owner.session, *stored)
        trained = chat.examples(samples_of(x, y))
        assert len({each.question for each in trained}) > 60
        assert sum(each.question in taught for each in trained) >= 30
        assert all(("exam" in e.question) == (chat.text(e.reply) == "In May") for e in trained)
        asked = await examples_in(owner.session, chat, [job["dataset"]])
        assert {each.question: chat.text(each.reply) for each in asked} == taught
        assert (await owner.dataset(job["dataset"]))["source"] == "the data"
