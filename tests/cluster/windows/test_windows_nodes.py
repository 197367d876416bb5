"""Windows nodes, under Wine, in communities with Linux nodes: as a volunteer and as the founder."""

from __future__ import annotations

import json
import signal
import threading
from collections.abc import Iterator
from pathlib import Path
from xml.etree import ElementTree

import numpy as np
import pytest
from computers import HAS_WINE, SLOW_S, Linux, Windows, press_ctrl_c
from scripted_model import published
from swarm import Figure, Swarm, until

from p2pnet.features.demo.invented_facts import write_conversations
from p2pnet.features.demo.virtual_internet import Internet, missing_requirement
from p2pnet.features.diloco.outer_step import COMMUNITY_DISTANCE_MAX

pytestmark = [
    pytest.mark.release,
    pytest.mark.skipif(not HAS_WINE, reason="`make windows` sets Wine up"),
    pytest.mark.skipif(bool(missing_requirement()), reason=missing_requirement()),
]

ZOE = "Zoë Жук"  # a space, and letters of two code pages
QUESTION = "Who is the mayor of Zorblat?"
LOOKS_EVERY_S = 3.0


@pytest.fixture
def internet() -> Iterator[Internet]:
    with Internet() as made:
        yield made


@pytest.fixture
def swarm(tmp_path: Path) -> Iterator[Swarm]:
    (tmp_path / "updates").mkdir()
    with Swarm(tmp_path, cold=True) as made:
        yield made


def found(founder: Linux) -> str:
    """Founds the community, adds its data, and returns its link."""
    published(founder.home / "model")
    write_conversations(founder.home)
    founder.join()
    link = founder.ask("community", "create", "atlas")["link"]
    founder.type("data", "register", founder.home / "facts.jsonl", "--name", "facts")
    founder.type("propose", "--add-data", "facts")
    return str(link)


def train(founder: Linux) -> None:
    """Starts a job that outlasts the test, in short rounds."""
    flags = "--adapter", "r=8,lr=0.003,rounds=5", "--epochs", "2000", "--name", "tuned", "--detach"
    founder.type("train", founder.home / "model", *flags)


def release(founder: Linux) -> None:
    founder.type("stop", "tuned")
    founder.type("propose", "--release", "latest", "--of", "tuned")


def wait_for_credit(observer: Linux, volunteer: Linux, *kinds: str) -> None:
    """Waits until more of a volunteer's work has counted. Asserts that nobody is penalized."""

    def credit() -> np.ndarray:
        threading.Event().wait(LOOKS_EVERY_S)
        assert volunteer.node.popen.poll() is None, volunteer.node.describe()
        rows = {row["peer_id"]: row for row in observer.ask("credits", "tuned")}
        return np.array([rows.get(volunteer.peer_id, {}).get(kind, 0) for kind in kinds])

    before = credit()
    until(lambda: all(credit() > before), SLOW_S, f"{kinds} of {volunteer.home.name} count")
    for row in observer.ask("status", "tuned")["volunteers"]["peers"]:
        assert row["standing"] not in ("quarantined", "suspended"), row
        assert not row["times"], row


def distances(folder: Path, trainer: str = "*", verifier: str = "*") -> list[float]:
    """The relative distances between updates and their replays on other nodes."""
    found = []
    for replay in folder.glob(f"*.{trainer}.{verifier}.npy"):
        base, trained_by, replayed_by, _ = replay.name.split(".")
        original = folder / f"{base}.{trained_by}.{trained_by}.npy"
        if trained_by != replayed_by and original.exists():
            theirs, ours = np.load(original), np.load(replay)
            found.append(float(np.linalg.norm(theirs - ours) / np.linalg.norm(ours)))
    return found


def answers(computer: Linux) -> list[str]:
    """The release's greedy answer, and a sampled one."""
    asked = "chat", "atlas", "--message", QUESTION, "--tokens", "40", "--temperature"
    return [computer.ask(*asked, temperature)["answer"] for temperature in ("0", "1")]


def test_a_windows_volunteer_behind_nat(swarm: Swarm, internet: Internet, figure: Figure) -> None:
    ann = Linux(swarm, internet, internet.public(), "ann")
    bob = Linux(swarm, internet, internet.home(), "bob")
    with Windows(swarm, internet, internet.home(), ZOE) as zoe:
        link = found(ann)
        bob.join(link)
        zoe.join(link, "--name", ZOE)
        train(ann)
        wait_for_credit(ann, zoe, "updates", "replays")
        seen = {row["peer_id"]: row["capabilities"] for row in zoe.ask("members")}
        assert seen[zoe.peer_id]["reach"] == "relayed"

        before = zoe.peer_id
        zoe.node.signal(signal.SIGKILL)
        zoe.node.wait()
        zoe.join()
        assert zoe.peer_id == before
        wait_for_credit(ann, zoe, "updates", "replays")
        zoe.type("pause")
        zoe.sees("Paused")
        zoe.type("resume")
        assert ZOE in zoe.type("credits").out
        wait_for_credit(ann, zoe, "updates")

        release(ann)
        for name, pair in {"trained": (zoe.peer_id, "*"), "verified": ("*", zoe.peer_id)}.items():
            apart = distances(swarm.directory / "updates", *pair)
            assert max(apart) < COMMUNITY_DISTANCE_MAX
            figure(
                f"{len(apart)} updates that Windows {name} are {np.median(apart):.1e} from "
                f"Linux's in the median, and at most {max(apart):.1e}"
            )

        zoe.sees("Release: v1")
        expected = answers(ann)
        assert all(expected)
        assert answers(zoe) == expected
        for computer in (ann, zoe):
            computer.type("export", "atlas", "--output", computer.home / "atlas.gguf")
        assert (zoe.home / "atlas.gguf").read_bytes() == (ann.home / "atlas.gguf").read_bytes()
        assert not [check for check in zoe.ask("doctor") if check["fatal"]]
        assert ZOE in "".join(
            ElementTree.fromstring(zoe.type("service-file", "windows").out).itertext()
        )
        dashboard, ready = zoe.serve("dashboard", "--no-browser")
        assert "<html" in zoe.fetch(ready["dashboard"])
        assert press_ctrl_c(dashboard) == 0

        for computer in (ann, bob):  # so that only Windows can compute the answer
            computer.node.end()
        api, ready = zoe.serve("api")
        messages = [{"role": "user", "content": QUESTION}]
        asked = {"model": "atlas", "messages": messages, "max_tokens": 40, "temperature": 0}
        reply = json.loads(zoe.fetch(f"{ready['base_url']}/chat/completions", asked))
        assert reply["choices"][0]["message"]["content"] == expected[0]
        assert press_ctrl_c(api) == 0
        assert press_ctrl_c(zoe.node) == 0


def test_a_windows_founder_and_trusted_node(swarm: Swarm, internet: Internet) -> None:
    bob, cleo = (Linux(swarm, internet, internet.home(), name) for name in ("bob", "cleo"))
    with Windows(swarm, internet, internet.public(), ZOE) as zoe:
        link = found(zoe)
        bob.join(link)
        cleo.join(link)
        train(zoe)
        wait_for_credit(bob, cleo, "updates")

        zoe.node.signal(signal.SIGKILL)
        zoe.node.wait()
        zoe.join()
        zoe.sees("Job: tuned")
        wait_for_credit(bob, cleo, "updates")
        release(zoe)
        bob.sees("Release: v1")
        assert answers(bob) == answers(zoe)
        assert press_ctrl_c(zoe.node) == 0
