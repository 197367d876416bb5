"""Rows of a prompt and its answer become samples, and `data preview --reward` shows them."""

import json
from datetime import datetime

import numpy as np
import pyarrow
import pytest
from click.testing import CliRunner
from objective_jobs import write_model
from pyarrow import parquet
from record_samples import assistant, system, user, written
from scripted_model import tokenizer_files

from p2pnet.cli.data import preview
from p2pnet.data.token_samples import write_samples
from p2pnet.errors import UsageError
from p2pnet.language.data.prompts import PromptEncoder, prompts_of
from p2pnet.language.data.report import Place
from p2pnet.language.data.rows import Row
from p2pnet.language.objectives.rewards import parse_reward, reward_text
from p2pnet.language.text.channels import GEMMA_TOKENS
from p2pnet.language.text.tokenizer import PretrainedTokenizer

TOKENIZER = PretrainedTokenizer(tokenizer_files())
GSM8K = {"question": "Q", "answer": "600 * 2 = <<600*2=1200>>1200\n#### 1,200"}


def decoded(reward, *rows):
    encoder = PromptEncoder(TOKENIZER, 60, datetime(2024, 7, 26), reward_text(reward))
    found = [
        (np.array(sample.tokens), np.array(sample.mask))
        for line, row in enumerate(rows, start=1)
        for sample in encoder.encode(Row(Place("a", "line", line), json.dumps(row)))
    ]
    samples = write_samples(found, TOKENIZER.size)
    return prompts_of(samples.x[:], samples.y[:]), encoder.report.lines("a")


def test_each_form_gives_the_prompt_of_chat_and_the_short_answer():
    prompt = TOKENIZER.converse([user("Q")])
    rows = [
        GSM8K,
        {"Prompt": "Q", "answer": 0},
        {"problem": "Q", "solution": r"It is \boxed{\pi}."},
        {"messages": [user("Q"), assistant("süß")]},
        {"messages": [user("Q")], "ground_truth": 1.5},
        {"prompt": TOKENIZER.render([user("Q")]), "completion": "A"},
    ]
    answers = ["1,200", "0", r"\pi", "süß", "1.5", "A"]
    assert decoded("exact", *rows) == ([(prompt, answer) for answer in answers], [])
    rows = [{"prompt": [system("S"), user("Q")]}, {"system": "S", **GSM8K}]
    assert decoded("json", *rows) == ([(TOKENIZER.converse([system("S"), user("Q")]), "")] * 2, [])


def test_unusable_rows_are_named_by_line():
    answers = ["7", "seven", None, "7 or 8", " "]
    rows = [{"prompt": "Q", "answer": answer} for answer in answers]
    found, remarks = decoded(
        "number", *rows, GSM8K | {"question": " "}, GSM8K | {"question": "Q" * 38}
    )
    assert len(found) == 1
    assert remarks == [
        "skipped 2 records (lines 2, 4): the answer is not one number",
        "skipped 2 records (lines 3, 5): there is no answer",
        "skipped 1 record (line 6): the prompt is empty",
        "skipped 1 record (line 7): prompt and answer are longer than 60 tokens",
    ]
    with pytest.raises(UsageError, match="line 1: it has text, but a reward needs prompt and"):
        decoded("number", {"text": "T"})


def scored_text(tokenizer, prompt, reply):
    reward = parse_reward("number")
    tokens = [*tokenizer.encode(reply), *tokenizer.ends]
    return reward.reply_text(tokenizer, tokenizer.encode(prompt), tokens)


def test_reasoning_that_the_prompt_opens_has_its_tag():
    assert scored_text(TOKENIZER, "Q<think>\n", "süß") == "<think>\nsüß"


def test_a_reasoning_channel_stays_apart_from_the_answer():
    model = PretrainedTokenizer(tokenizer_files()).definition()[0]
    model.add_special_tokens(list(GEMMA_TOKENS))
    tokenizer = PretrainedTokenizer(tokenizer_files() | {"tokenizer.json": model.to_str()})
    reply = "<|channel>thought\n7<channel|>42"
    assert scored_text(tokenizer, "Q", reply) == "<think>\n7\n</think>\n\n42"


@pytest.mark.parametrize("name", ["test.jsonl", "test.parquet", "test.csv"])
def test_preview_shows_the_parsed_answer(tmp_path, name):
    written(tmp_path / "test.jsonl", GSM8K)
    parquet.write_table(pyarrow.Table.from_pylist([GSM8K]), tmp_path / "test.parquet")
    (tmp_path / "test.csv").write_text('prompt,answer\nQ,"1,200"\n')
    words = [str(write_model(tmp_path / "model")), str(tmp_path / name), "--reward", "number"]
    output = CliRunner().invoke(preview, words, catch_exceptions=False).output
    assert "  reads  | <|im_start|>assistant\\n\n  answer | 1200  (from 1,200)\n" in output


def test_preview_reads_a_row_for_the_objective(tmp_path):
    good, bad = ([user("Q"), assistant(answer)] for answer in ("six", "noon"))
    rows = written(tmp_path / "a.jsonl", {"messages": good, "chosen": good, "rejected": bad})
    words = [str(write_model(tmp_path / "model")), str(rows)]

    def output(*flags):
        return CliRunner().invoke(preview, [*words, *flags], catch_exceptions=False).output

    assert "noon" not in output()
    assert "avoids | noon" in output("--objective", "dpo")
    with pytest.raises(UsageError, match="grpo needs --reward"):
        output("--objective", "grpo")
    with pytest.raises(UsageError, match="--reward needs --objective grpo"):
        output("--objective", "dpo", "--reward", "number")
