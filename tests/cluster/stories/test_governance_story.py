"""Runs the story of `docs/community/governance.md` verbatim, with each governor on a machine."""

from __future__ import annotations

import json
import re
import shlex
import shutil
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest
from manual import ROOT, blocks
from scripted_model import published
from swarm import Swarm

pytestmark = pytest.mark.more

PAGE = ROOT / "docs/community/governance.md"
PEOPLE = "Ann", "Bob", "Cleo", "Dora"
FILE = re.compile(r"[a-z.]+\.(key|pub|safetensors|sig)")
STEP = re.compile(r"^(.+)\n\n```console\n([^`]+)```", re.MULTILINE)


class Year:
    """Four machines, and the values of the page's placeholders."""

    def __init__(self, swarm: Swarm) -> None:
        self.swarm = swarm
        self.at = dict(zip(PEOPLE, swarm.nodes, strict=True))
        self.names: dict[str, str] = {}

    def asks(self, who: str, *words: str) -> Any:
        """Runs a command, and returns its JSON output."""
        done = self.swarm.cli(*words, "--json", node=self.at[who])
        assert done.rc == 0, (who, words, done)
        return done.json

    def type(self, who: str, line: str) -> str:
        """Runs a line of the page."""
        program, *words = [self.names.get(word, word) for word in shlex.split(line)]
        words = [
            str(self.swarm.directory / word) if FILE.fullmatch(word) else word for word in words
        ]
        if program != "p2pnet":
            if found := shutil.which(program):
                subprocess.run([found, *words], check=True, capture_output=True)
            return ""
        if "PROPOSAL" in words:
            named = () if "--charter" in words else ("--charter", self.names["CHARTER"])
            (row,) = self.asks(who, "proposals", "--charter", self.names["CHARTER"])
            words = [row["id"] if word == "PROPOSAL" else word for word in (*words, *named)]
        done = self.swarm.cli(*words, node=self.at[who])
        assert done.rc == 0, (who, words, done)
        if words[:2] == ["charter", "key"]:
            (self.names[who.upper()],) = done.out.split()
        elif words[:2] == ["charter", "new"]:
            self.names["CHARTER"] = done.out.split()[1]
        return done.out

    def last_release(self) -> None:
        """Asserts that every inference command takes the charter's id to mean its last release."""
        charter, cleo = self.names["CHARTER"], self.at["Cleo"]
        output = str(self.swarm.directory / "y.csv")
        inferred = self.asks("Cleo", "infer", charter, "--input", "digits:test", "--output", output)
        assert inferred["missing"] == []
        score = self.asks("Cleo", "evaluate", charter, "--data", "digits:test", "--step", "45")
        assert score["step"] == 45
        output = output.replace(".csv", ".npz")
        earlier = self.swarm.cli("export", charter, "--output", output, "--step", "44", node=cleo)
        assert "has released no step 44, but step 45" in earlier.sentence()
        for command, flag in (("generate", "--prompt"), ("chat", "--message")):
            refused = self.swarm.cli(command, charter, flag, "Hi", node=cleo)
            assert "digits-45 is not a language model" in refused.sentence()
        here = ("--json", "--data-dir", str(cleo.data_dir))
        serving = self.swarm.process("serve", charter, "--replicas", "1", *here)
        assert len(json.loads(serving.next_line() or "")["peers"]) == 1
        api = self.swarm.process("api", "--listen", "127.0.0.1:0", *here)
        with pytest.raises(HTTPError) as refused:
            urlopen(f"{api.next_event('ready')['base_url']}/models/{charter}")
        assert "digits-45" in refused.value.read().decode()
        for process in (serving, api):
            process.signal(signal.SIGINT)
            process.wait()


@pytest.fixture
def year(tmp_path: Path) -> Iterator[Year]:
    with Swarm(tmp_path) as swarm:
        swarm.grow(len(PEOPLE))
        yield Year(swarm)


def lines() -> list[tuple[str, str]]:
    """The page's commands, each with its user, whom the paragraph above it names in bold."""
    found = [
        (who, line.removeprefix("$ "))
        for paragraph, text in STEP.findall(PAGE.read_text())
        for line in text.splitlines()
        for who in re.findall(r"\*\*(\w+)\*\*", paragraph)
    ]
    assert len(found) >= sum(text.count("$ ") for text in blocks(PAGE, "console"))
    return found


def test_a_year_in_the_life_of_a_model(year: Year) -> None:
    year.type("Dora", "p2pnet charter key")
    placeholders: dict[str, str] = {}
    for who, line in lines():
        placeholders[" ".join(line.split()[1:3])] = year.type(who, line)
    assert (
        f"`p2pnet charter show {year.names['CHARTER']}` returns" in placeholders["fork bobs-digits"]
    )
    assert year.type("Bob", "p2pnet proposals").startswith("bobs-digits ")
    assert "release: none -> digits-45" in placeholders["proposals"]
    charter = year.asks("Cleo", "charter", "show", year.names["CHARTER"])
    year.last_release()
    assert charter["release"]["model_digest"] in placeholders["export CHARTER"]
    assert charter["release"]["model_digest"] in placeholders["charter verify"]
    assert year.names["DORA"] in charter["governors"]
    assert year.names["CLEO"] not in charter["governors"]
    assert charter["contradiction"] is None
    assert "one key must not decide" in placeholders["object PROPOSAL"]
    refused = year.swarm.cli("propose", "--threshold", "1", node=year.at["Cleo"])
    assert "is not a governor's" in refused.sentence()
    forked = year.asks("Bob", "charter", "show")
    assert (forked["name"], forked["governors"]) == ("bobs-digits", [year.names["BOB"]])
    reported = [row["name"] for row in year.asks("Bob", "charter", "history")]
    assert reported == ["digits club"] * 3 + ["bobs-digits"]
    host = year.asks("Ann", "credits", "digits")[0]["peer_id"]
    (who,) = (name for name, node in year.at.items() if node.peer_id == host)
    assert year.asks(who, "credits", "digits", "--call-me", "one of us")[0]["name"] == "one of us"
    before = year.swarm.cli("credits", "bobs-digits", "--csv", node=year.at["Bob"]).out
    assert before.startswith("name,peer_id,steps,flops_per_sample,stored_bytes\n")
    assert f"one of us,{host}," in before, "what was done before the fork"
    left = year.asks(who, "credits", "digits", "--leave-me-out")
    assert host not in [row["peer_id"] for row in left]
    copied = year.asks("Bob", "status", "bobs-digits")
    assert copied["step"] >= 45
    for command in (("cancel", "digits"), ("access", "digits", "--train", "owner")):
        denial = year.swarm.cli(*command, node=year.at["Ann"]).sentence()
        assert "governors" in denial, "who submitted it decides no longer"
    assert year.asks("Cleo", "access", "digits")["train"] == "owner"
    opened = year.asks("Ann", "propose", "--train", "anyone", "--charter", year.names["CHARTER"])
    year.asks("Bob", "sign", opened["id"], "--charter", year.names["CHARTER"])
    assert year.asks("Cleo", "access", "digits")["train"] == "anyone"


def test_an_adapter_is_trained_on_listed_text_released_and_verified(tmp_path: Path) -> None:
    listed, other, merged = tmp_path / "listed.txt", tmp_path / "other.txt", tmp_path / "merged"
    listed.write_text("The quick brown fox jumps over the lazy dog. " * 20)
    other.write_text("Something that the governors have never seen. " * 20)
    published(tmp_path / "model")
    with Swarm(tmp_path) as swarm:
        swarm.grow(1)

        def run(*words: object) -> Any:
            done = swarm.cli(*map(str, words), "--json", node=swarm.nodes[0])
            assert done.rc == 0, (words, done)
            return json.loads(done.out.splitlines()[-1])

        def refusal(*words: object) -> str:
            return swarm.cli(*map(str, words), node=swarm.nodes[0]).sentence()

        me = run("charter", "key")["governor"]
        charter = run("charter", "new", "club", "--threshold", 1, "--governor", me)["charter"]
        run("import", tmp_path / "model", "--name", "lm", "--context", 32)
        run("train", "lm", "--data", f"text:{listed}", "--adapter", "r=2,lr=0.01")
        run("charter", "apply", "lm-adapter")
        run("propose", "--train-on", f"text:{listed}")
        refused = swarm.cli("train", "lm-adapter", "--data", f"text:{other}", node=swarm.nodes[0])
        assert refused.rc == 1
        assert "only on the datasets" in refused.err.splitlines()[-1]  # after the count of samples
        step = run("train", "lm-adapter", "--data", f"text:{listed}")["steps"]
        proposal = run("propose", "--release", step, "--of", "lm-adapter")
        signed = proposal["changes"]["release"]["would_be"]["model_digest"]
        greedy = ("--prompt", "The quick", "--tokens", 4, "--temperature", 0)
        texts = [run("generate", name, *greedy)["text"] for name in (charter, "lm-adapter")]
        assert texts[0] == texts[1]
        exported = run("export", charter, "--output", tmp_path / "adapter")
        assert exported["model_digest"] != exported["release_digest"] == signed
        assert run("charter", "verify", tmp_path / "adapter")["model_digest"] == signed
        weights = tmp_path / "adapter" / "adapter_model.safetensors"
        weights.write_bytes(weights.read_bytes()[:-4] + b"\1\2\3\4")
        assert f"{weights.name} differs" in refusal("charter", "verify", weights.parent)
        exported = run("export", charter, "--merge", "--output", merged)
        assert exported["model_digest"] == exported["release_digest"] == signed
        assert run("charter", "verify", merged)["model_digest"] == signed
        weights = merged / "model.safetensors"
        weights.write_bytes(weights.read_bytes()[:-4] + b"\1\2\3\4")
        assert "model.safetensors differs" in refusal("charter", "verify", merged)
