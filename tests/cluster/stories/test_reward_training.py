"""Objectives on real nodes: DPO on one, and the guide to GRPO in a community with a cheater.

With the real model: `pytest -s FILE -k smol`.
"""

from __future__ import annotations

import json
import shutil
import signal
import sys
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import pytest
from manual import ROOT, commands
from objective_jobs import pairs, write_model
from record_samples import written
from scale import SCALE
from swarm import CLI_S, Figure, Node, Swarm, preloaded_fork_server, run, until

from benchmarks.peers import llama_cpp
from p2pnet.language.checkpoints import hub
from p2pnet.language.objectives.rewards import parse_reward, reward_text

SMOL, GAIN, COMMAND_S = "HuggingFaceTB/SmolLM2-135M-Instruct", 0.25, 3600.0
CHEATER_S = 600.0
REWARD = "choice:red,blue,green,yellow,black,white"
IN_FOLDER = "import os, runpy, sys; os.chdir(sys.argv.pop(1)); runpy.{}, run_name='__main__')"


def follow_guide(folder: Path, seed: int, words: dict[str, str]) -> tuple[float, float]:
    """Returns the held-out reward before and after. `words` replace those of the guide."""
    task, *guide = (each.words for each in commands(ROOT / "docs/language/objectives.md"))
    with Swarm(folder) as swarm:

        def python(node: Node, call: str, *arguments: str) -> str:
            env = {**swarm.env, "P2PNET_DATA_DIR": str(node.data_dir)}
            command = (sys.executable, "-c", IN_FOLDER.format(call), str(folder), *arguments)
            done = run(command, env, COMMAND_S, preloaded_fork_server())
            assert done.rc == 0, done
            return done.out

        def p2pnet(node: Node, *typed: str) -> dict[str, float]:
            given = (words.get(word, word) for word in typed)
            printed = python(node, "run_module('p2pnet'", *given, "--json")
            sys.stdout.write(f"{typed[0]}: {printed}")
            return dict(json.loads(printed.splitlines()[-1]))

        founder = swarm.join("--cpus", "1")
        link = founder.client.create_community("club", private=False)["link"]
        member = swarm.join(link, "--cpus", "1")
        cheater = swarm.join(link, "--cpus", "1", "--false-updates", "with-standing")
        python(founder, f"run_path({str(ROOT / task[1])!r}", str(seed))
        importing, before, training, after, exporting = (each[1:] for each in guide[:5])
        p2pnet(founder, *importing)
        first = p2pnet(founder, *before)["reward"]
        p2pnet(founder, *training, "--seed", str(seed), "--allow-strangers")
        last = p2pnet(founder, *after)["reward"]
        p2pnet(member, *exporting)

        def quarantined() -> list[str]:
            found = swarm.cli("quarantine", "list", "brief", "--json", node=founder).json
            return [row["peer_id"] for row in found]

        if not quarantined():  # in so short a job, the cheater may have only verified
            without_epochs = training[: training.index("--epochs")]
            longer = "--again", "--epochs", "1000", "--detach", "--allow-strangers"
            p2pnet(founder, *without_epochs, *longer)
        assert until(quarantined, CHEATER_S, "the cheater trains") == [cheater.peer_id]
    return first, last


def reward_in_llama_cpp(folder: Path, reward: str, tokens: int = 2) -> float:
    """The mean reward of the exported file's greedy replies."""
    rows = [json.loads(line) for line in (folder / "held_out.jsonl").read_text().splitlines()]
    score, opener, earned = parse_reward(reward_text(reward)), build_opener(ProxyHandler({})), 0.0
    with llama_cpp._server(str(folder / "brief.gguf"), "--threads", "1", "--log-disable") as port:
        for row in rows:
            messages = [{"role": "user", "content": row["prompt"]}]
            request = {"messages": messages, "max_tokens": tokens, "temperature": 0}
            body = json.dumps(request).encode()
            with opener.open(f"http://127.0.0.1:{port}/v1/chat/completions", body, 120) as reply:
                text = json.load(reply)["choices"][0]["message"]["content"]
            earned += score(text, row["answer"])
    return earned / len(rows)


@pytest.mark.more
def test_a_tiny_model_learns_to_begin_with_a_digit(tmp_path: Path) -> None:
    """Its weights are random, so it could not learn colors so soon."""
    reward = "pattern:^[0-9]"
    words = {SMOL: str(write_model(tmp_path / "model")), REWARD: reward}
    words |= {"r=8,lr=0.0005": "r=8,lr=0.0025,rounds=4"}  # twice that may overshoot
    words |= {"held_out.jsonl": "held_out.jsonl[:16]"}
    before, after = follow_guide(tmp_path, 0, words)
    assert after >= before + GAIN
    if shutil.which(llama_cpp.SERVER):
        # The second token may be half a character, on which llama.cpp's server fails.
        assert reward_in_llama_cpp(tmp_path, reward, tokens=1) >= before + GAIN


@pytest.mark.more
@pytest.mark.release
@pytest.mark.skipif(not shutil.which(llama_cpp.SERVER), reason="llama.cpp is not installed")
@pytest.mark.parametrize("seed", [0, 1] if SCALE.as_written else [0])
def test_smol_gains_25_points(tmp_path: Path, seed: int, figure: Figure) -> None:
    before, after = follow_guide(tmp_path, seed, {SMOL: str(hub.download(SMOL))})
    exported = reward_in_llama_cpp(tmp_path, REWARD)
    figure(f"GRPO's guide: {before:.2f} before, {after:.2f} after, {exported:.2f} in llama.cpp")
    assert min(after, exported) >= before + GAIN


@pytest.mark.more
def test_one_node_trains_on_preferences_and_resumes(tmp_path: Path) -> None:
    data, held_out = (
        str(written(tmp_path / name, *pairs(numbers)))
        for name, numbers in (("a.jsonl", range(160)), ("b.jsonl", range(160, 162)))
    )
    model = str(write_model(tmp_path / "model"))
    train = "train", model, "--adapter", "r=2,lr=0.002", "--data", data, "--batch-size", "1"
    train += "--objective", "dpo", "--validate", held_out, "--validate-every", "10", "--json"
    with Swarm(tmp_path) as swarm:
        node = swarm.join()
        assert " yes" in swarm.cli("data", "preview", model, data, node=node).out
        first = swarm.process(*train, "--data-dir", str(node.data_dir))
        loss = first.next_event("validated", CLI_S)["loss"]
        first.signal(signal.SIGINT)
        first.wait()
        second = swarm.cli(*train, node=node)
        assert "resumes an interrupted run after step" in second.err
        *_, last = (line for line in second.lines if line.get("event") == "validated")
        assert (last["step"], last["loss"] < loss < 0.69) == (160, True)


@pytest.mark.more
def test_a_new_adapter_has_room_for_both_answers_of_a_pair(tmp_path: Path) -> None:
    config = write_model(tmp_path / "model") / "config.json"
    settings = json.loads(config.read_text()) | {"max_position_embeddings": 8192}
    config.write_text(json.dumps(settings))
    with Swarm(tmp_path) as swarm:
        node = swarm.join()
        for name, letters, max_length in (("short", 10, 2048), ("long", 1100, 3072)):
            pair = {"prompt": "Q" * letters, "chosen": " yes", "rejected": " no"}
            data = str(written(tmp_path / f"{name}.jsonl", pair))
            adapter = "--adapter", "r=2", "--name", name, "--objective", "dpo"
            done = swarm.cli("train", str(config.parent), *adapter, "--data", data, node=node)
            assert done.rc == 0, done
            assert node.client.network(name).graph.max_length == max_length
