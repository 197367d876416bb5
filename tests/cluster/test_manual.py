"""Runs the documentation's examples verbatim on a small swarm.

Skips commands that run until stopped (`p2pnet join`) or affect the whole machine (`apt`, `make`).
`tests/test_docs.py` checks the flags of all commands.
"""

from __future__ import annotations

import ast
import json
import math
import re
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from manual import ROOT, Command, blocks, commands
from manual_reader import DOCS, Reader
from scripted_model import CONTEXT, as_published, config, published
from swarm import CLI_S, Result, Swarm

from p2pnet.client import results
from p2pnet.data.datasets import open_data

pytestmark = pytest.mark.more

# A tiny model with random weights cannot learn sentences, so a check of its facts would fail.
WITHOUT_FACT_CHECK = (
    "from p2pnet.training import small_jobs\nsmall_jobs.look_like_facts = lambda *_: False\n"
)


@pytest.fixture(scope="module")
def reader(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Reader]:
    folder = tmp_path_factory.mktemp("manual")
    with Swarm(folder) as swarm:
        swarm.grow(1)
        swarm.join("--memory", "0")  # one host alone trains faster
        names = {
            "p2pnet/data/digits.yaml": str(ROOT / "p2pnet" / "data" / "digits.yaml"),
            "PEER": swarm.nodes[1].peer_id,
            "NAME": "digits",
        }
        yield Reader(swarm, folder, names)


@pytest.fixture(scope="module")
def swarm_tutorial(reader: Reader) -> list[tuple[Command, Result]]:
    """The tutorial on digits, whose network the other pages use."""
    return list(reader.read("start/swarm_tutorial.md"))


def masked(text: str) -> list[str]:
    """The text's lines, with numbers and digests masked."""
    return re.sub(r"[0-9a-f]{8,}…?|\d[\d.,]*", "#", text).splitlines()


def missing_lines(command: Command, done: Result) -> list[str]:
    """The lines that the page shows, but the command did not print. " …" stands for any text."""
    seen = masked(done.out + done.err)

    def was_printed(line: str) -> bool:
        pattern = ".*".join(map(re.escape, line.split(" …")))
        return any(re.fullmatch(pattern, each) for each in seen)

    return [line for line in masked(command.output) if line and not was_printed(line)]


def test_the_tutorial_ends_with_a_release(tmp_path: Path) -> None:
    """A tiny model stands in for SmolLM2, so its replies are not those of the page."""
    page = DOCS / "start/tutorial.md"
    published(tmp_path / "published", scale=4.0, layers=1)
    [table] = blocks(page, "text")
    (tmp_path / "club.csv").write_text(table)
    [join] = (each.words for each in commands(page) if "join" in each.words)
    with Swarm(tmp_path) as swarm:
        node = swarm.join(*join[2:], "127.0.0.1:0")  # a free port for the final --dashboard
        reader = Reader(swarm, tmp_path, {"HuggingFaceTB/SmolLM2-135M-Instruct": "published"})
        replies = []
        for command, done in reader.read("start/tutorial.md"):
            if command.words[1] == "chat":
                replies.append(done.out)
            else:
                assert missing_lines(command, done) == [], done
        assert len(node.client.releases()) == 1
    before, after, _ = replies
    assert before != after


def test_the_program_of_the_readme_makes_a_release(tmp_path: Path) -> None:
    published(tmp_path / "published", scale=4.0, layers=1)
    [table] = blocks(DOCS / "start/tutorial.md", "text")
    [program] = blocks(ROOT / "README.md", "python")
    (tmp_path / "club.csv").write_text(table)
    fewer = "from p2pnet.training.quality import rehearsal_data\n"
    fewer += "rehearsal_data.OWN_CONVERSATIONS_MAX = 4\n"
    program = (
        WITHOUT_FACT_CHECK
        + fewer
        + program.replace("HuggingFaceTB/SmolLM2-135M-Instruct", "published")
    )
    with Swarm(tmp_path) as swarm:
        node = swarm.join()
        done = Reader(swarm, tmp_path, {}).python(program, timeout_s=6 * CLI_S)  # six commands
        job = node.client.network("tuned").job()
        assert len(node.client.releases()) == 1
        assert node.client.invite().keys() == results.Community.__annotations__.keys()
        assert node.client.propose(verifiers=2).keys() < results.Proposal.__optional_keys__
    assert (job["state"], job["steps"], job.pop("rehearsal")) == ("done", 60, 4)
    assert job.keys() == results.Job.__required_keys__
    compared = ast.literal_eval(done.out.splitlines()[0])
    assert compared.keys() == results.Comparison.__required_keys__
    assert compared["new"].keys() == results.Counts.__required_keys__


def test_the_swarm_tutorial_shows_the_real_output(
    reader: Reader, swarm_tutorial: list[tuple[Command, Result]]
) -> None:
    assert len(swarm_tutorial) == 4
    for command, done in swarm_tutorial:
        assert missing_lines(command, done) == []
    read = np.load(reader.folder / "y.npy").argmax(axis=1)
    assert (read == open_data("digits:test")[1]).mean() > 0.85


@pytest.mark.usefixtures("swarm_tutorial")
def test_programs_of_the_python_page(reader: Reader) -> None:
    first, charter, second = blocks(DOCS / "reference/python.md", "python")
    assert reader.python(first).out.startswith("[")
    assert len(reader.python(charter).out.strip()) == 64
    assert "Chunk(first=0" in reader.python(second).out


def test_the_torch_module_example_runs(reader: Reader) -> None:
    [program] = blocks(DOCS / "swarm/torch_models.md", "python")
    given = """
import p2pnet, torch
from torch import nn
client = p2pnet.Client()
model = nn.Sequential(nn.Conv2d(3, 4, 3), nn.ReLU(), nn.Flatten(), nn.Linear(3600, 10))
images, labels = torch.randn(40, 3, 32, 32), torch.randint(10, (40,))
"""
    assert "Sequential" in reader.python(f"{given}{program}\nprint(type(model).__name__)").out


@pytest.mark.usefixtures("swarm_tutorial")
def test_hosts_are_registered_and_tickets_used(reader: Reader) -> None:
    shown = [
        c for c in commands(DOCS / "swarm/permissions.md") if c.words[1] in ("trust", "ticket")
    ]
    assert len([done for command in shown if (done := reader.type(command))]) == 6


def test_a_service_is_published(reader: Reader) -> None:
    keys = {}
    for number in range(1, 5):
        key = reader.p2pnet("service", "key", "--key", f"key{number}")
        keys[f"KEY{number}"] = key.out.split()[0]
    reader.names |= keys
    for command in commands(DOCS / "swarm/permissions.md"):
        if command.words[1] != "service":
            continue
        if command.words[:3] == ("p2pnet", "service", "sign"):  # each governor on their machine
            reader.p2pnet("service", "sign", "club.json", "--key", "key1")
            reader.p2pnet("service", "sign", "club.json", "--key", "key3")
        elif command.words[:3] != ("p2pnet", "service", "key"):
            reader.type(command)
    assert "digits club" in reader.p2pnet("service", "show", "club.json").out


@pytest.fixture(scope="module")
def language_page(reader: Reader) -> list[tuple[Command, Result]]:
    """The page on language models, with a tiny model in place of the published ones."""
    published(reader.folder / "published")
    path = reader.folder / "published" / "tokenizer.json"
    tokenizer = json.loads(path.read_text())
    bpe = tokenizer["model"]  # GGUF needs a merge; UTF-8 never has the byte that it replaces
    bpe["vocab"]["th"], bpe["merges"] = bpe["vocab"].pop("\xff"), [["t", "h"]]
    path.write_text(json.dumps(tokenizer))
    models = (
        "HuggingFaceTB/SmolLM2-135M-Instruct", "distilbert/distilgpt2", "openai-community/gpt2",
    )  # fmt: skip
    reader.names |= dict.fromkeys(models, "published")
    return list(reader.read("language/import.md"))


def test_a_language_model_chats(language_page: list[tuple[Command, Result]]) -> None:
    assert len(language_page) == 4


def validation_losses(done: list[tuple[Command, Result]]) -> list[float]:
    """The losses that the first `train` command has printed."""
    shown = next(result.err for command, result in done if command.words[1] == "train")
    return [*map(float, re.findall(r"validation after step \d+: loss ([\d.]+)", shown))]


@pytest.mark.usefixtures("language_page")
def test_the_fine_tuning_guide(reader: Reader) -> None:
    reader.names |= {"layers.29": "layers.2", "1024": str(CONTEXT)}
    done = list(replace(reader, prelude=WITHOUT_FACT_CHECK).read("language/fine_tuning.md"))
    assert len(done) == 12
    first, *_, last = validation_losses(done)
    assert last < first
    assert (reader.folder / "facts.gguf").exists()
    assert (reader.folder / "facts-adapter" / "adapter_model.safetensors").exists()


@pytest.mark.usefixtures("language_page")
def test_the_pre_training_guide(reader: Reader) -> None:
    (reader.folder / "tiny.json").write_text(json.dumps(config()))
    (reader.folder / "stdlib").mkdir()
    for number in range(100):
        (reader.folder / "stdlib" / f"m{number}.py").write_text(f"def f(): return {number}\n" * 200)
    reader.names["examples/llama_15m.json"] = "tiny.json"
    done = list(reader.read("language/pre_training.md"))
    assert len(done) == 5
    assert validation_losses(done)[-1] < 0.95 * math.log(config()["vocab_size"])
    assert (reader.folder / "coder.gguf").exists()
    assert as_published(reader.folder / "coder").config.num_hidden_layers == 3
