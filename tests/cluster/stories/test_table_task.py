"""On real processes, a table becomes a model that labels another table."""

from __future__ import annotations

import csv
import re
import shlex
import subprocess
import sys
from pathlib import Path

from scripted_model import published
from swarm import CLI_S, Result, Swarm

LABELS = {"a": "bill", "z": "card"}


def table(path: Path, lengths: range, *columns: str) -> str:
    with path.open("w", newline="") as file:
        writer = csv.DictWriter(file, columns, extrasaction="ignore")
        writer.writeheader()
        for letter, label in LABELS.items():
            writer.writerows({"id": n, "text": letter * n, "category": label} for n in lengths)
    return str(path)


def test_train_evaluate_and_infer(tmp_path: Path) -> None:
    published(tmp_path / "model", scale=4.0, layers=1)
    train = table(tmp_path / "train.csv", range(20, 28, 2), "text", "category")
    test = table(tmp_path / "test.csv", range(21, 25, 2), "category", "text")
    new = table(tmp_path / "new.csv", range(25, 26), "id", "text")
    with Swarm(tmp_path) as swarm:
        node = swarm.join()

        def run(*args: str) -> Result:
            done = swarm.cli(*args, node=node)
            assert done.rc == 0, done
            return done

        run("import", str(tmp_path / "model"), "--name", "base")
        adapter = "--adapter", "r=8,lr=0.01", "--name", "intents"
        refused = swarm.cli("train", "base", *adapter, "--data", train, node=node)
        (advised,) = re.findall(r"`p2pnet (.+ --columns text --label category)`", refused.err)
        asked = swarm.cli(*shlex.split(advised))
        as_facts, as_task = re.findall(r"`p2pnet (.+?)`", asked.err)
        assert (asked.rc, "train.csv#task=no" in as_facts) == (1, True)
        trained = swarm.cli(*shlex.split(as_task))
        assert trained.rc == 0, trained
        assert "one of 2 labels, and will no longer chat" in trained.err
        assert "token accuracy" in trained.out + trained.err
        attached = run("attach", "intents")
        assert "token accuracy" in attached.out + attached.err

        replies = run("evaluate", "intents", "--data", test, "--json").json["replies"]
        assert (replies["right"], replies["rows"]) == (4, 4)

        run("infer", "intents", "--input", new, "--output", str(tmp_path / "labelled.csv"))
        with (tmp_path / "labelled.csv").open(encoding="utf-8-sig", newline="") as file:
            labelled = list(csv.DictReader(file))
        assert list(labelled[0]) == ["id", "text", "category", "probability"]
        assert [row["category"] for row in labelled] == list(LABELS.values())


def test_a_program_closes_its_client_at_exit(tmp_path: Path) -> None:
    program = "import atexit, sys, p2pnet\n"
    program += "atexit.register(p2pnet.Client(data_dir=sys.argv[1]).close)"
    with Swarm(tmp_path) as swarm:
        command = [sys.executable, "-c", program, str(swarm.join().data_dir)]
        done = subprocess.run(
            command, env=swarm.env, capture_output=True, timeout=CLI_S, check=True
        )
    assert b"Traceback" not in done.stderr
