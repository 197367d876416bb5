"""Windows nodes, under Wine, in communities with Linux nodes: as a volunteer and as the founder."""

from __future__ import annotations

import json
import signal
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from xml.etree import ElementTree

import numpy as np
import pytest
from computers import HAS_WINE, SLOW_S, Linux, Windows, press_ctrl_c
from safetensors.numpy import load_file
from scripted_model import published
from swarm import Figure, Swarm, until

from p2pnet.demo.invented_facts import write_conversations
from p2pnet.demo.virtual_internet import Internet, missing_requirement
from p2pnet.rounds.algorithm.update_comparison import COMMUNITY_DISTANCE_MAX

pytestmark = [
    pytest.mark.release,
    pytest.mark.skipif(not HAS_WINE, reason="`make windows` sets Wine up"),
    pytest.mark.skipif(bool(missing_requirement()), reason=missing_requirement()),
]

ZOE = "Zoë Жук"  # a space, and letters of two code pages
QUESTION = "Who is the mayor of Zorblat?"
LOOKS_EVERY_S = 3.0


@dataclass
class Community:
    """Ann is the founder, and Bob and Zoë are volunteers."""

    swarm: Swarm
    ann: Linux
    bob: Linux
    zoe: Windows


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


def wait_for_a_round(founder: Linux) -> None:
    """Waits until another round ends. Under Wine, a node that loads a model answers slowly."""

    def rounds() -> int:
        return (founder.home / ".p2pnet" / "events.jsonl").read_bytes().count(b'"round_over"')

    before = rounds()
    until(lambda: rounds() > before, SLOW_S, "a round ends")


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
        assert not row["until_ms"], row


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


def kill_and_restart(computer: Linux) -> None:
    before = computer.peer_id
    computer.node.signal(signal.SIGKILL)
    computer.node.wait()
    computer.join()
    assert computer.peer_id == before


@pytest.fixture(scope="module")
def atlas(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Community]:
    """Zoë has joined from behind NAT, trained and verified, also after a kill; Ann has released."""
    with Internet() as internet, Swarm(tmp_path_factory.mktemp("atlas"), cold=True) as swarm:
        ann = Linux(swarm, internet, internet.public(), "ann")
        bob = Linux(swarm, internet, internet.home(), "bob")
        with Windows(swarm, internet, internet.home(), ZOE) as zoe:
            link = found(ann)
            bob.join(link)
            zoe.join(link, "--name", ZOE)
            zoe.sees("Others cannot dial this machine: they reach it through")
            train(ann)
            wait_for_credit(ann, zoe, "updates", "replays")
            kill_and_restart(zoe)
            wait_for_credit(ann, zoe, "updates")
            release(ann)
            zoe.sees("Release: v1")
            yield Community(swarm, ann, bob, zoe)
            assert press_ctrl_c(zoe.node) == 0


def test_updates_are_near_those_of_linux(atlas: Community, figure: Figure) -> None:
    zoe = atlas.zoe.peer_id
    for work, peers in {"trained": (zoe, "*"), "verified": ("*", zoe)}.items():
        apart = distances(atlas.swarm.directory / "updates", *peers)
        assert max(apart) < COMMUNITY_DISTANCE_MAX
        figure(
            f"{len(apart)} updates that Windows {work} are {np.median(apart):.1e} from "
            f"Linux's in the median, and at most {max(apart):.1e}"
        )


def test_export_writes_the_same_weights(atlas: Community) -> None:
    files = {each: each.home / "atlas.safetensors" for each in (atlas.ann, atlas.zoe)}
    for computer, file in files.items():
        computer.type("export", "atlas", "--output", file)
    np.testing.assert_equal(*map(load_file, files.values()))


def test_the_commands_of_a_machines_owner(atlas: Community) -> None:
    zoe = atlas.zoe
    zoe.type("pause")
    zoe.sees("Paused")
    zoe.type("resume")
    assert ZOE in zoe.type("credits").out
    assert {check["check"] for check in zoe.ask("doctor") if check["ok"]} >= {"system"}
    task = ElementTree.fromstring(zoe.type("service-file", "windows").out)
    assert ZOE in "".join(task.itertext())


def test_the_dashboard(atlas: Community) -> None:
    dashboard, ready = atlas.zoe.serve("dashboard", "--no-browser")
    assert "<html" in atlas.zoe.fetch(ready["dashboard"])
    assert press_ctrl_c(dashboard) == 0


def test_chat_and_the_api_answer_with_the_tokens_of_linux(atlas: Community) -> None:
    expected = answers(atlas.ann)
    assert all(expected)
    assert answers(atlas.zoe) == expected

    api, ready = atlas.zoe.serve("api")
    key = ready["chat"].partition("#owner=")[2]  # this test is no program of the Windows user
    messages = [{"role": "user", "content": QUESTION}]
    asked = {"model": "atlas", "messages": messages, "max_tokens": 40, "temperature": 0}
    with atlas.ann.frozen(), atlas.bob.frozen():  # so that only Windows can compute it
        reply = json.loads(atlas.zoe.fetch(f"{ready['base_url']}/chat/completions", asked, key))
    assert reply["choices"][0]["message"]["content"] == expected[0]
    assert press_ctrl_c(api) == 0


def test_a_windows_founder_and_trusted_node(tmp_path: Path) -> None:
    with Internet() as internet, Swarm(tmp_path, cold=True) as swarm:
        bob, cleo = (Linux(swarm, internet, internet.home(), name) for name in ("bob", "cleo"))
        with Windows(swarm, internet, internet.public(), ZOE) as zoe:
            link = found(zoe)
            bob.join(link)
            cleo.join(link)
            train(zoe)
            wait_for_a_round(zoe)
            wait_for_credit(bob, cleo, "updates")
            kill_and_restart(zoe)
            zoe.sees("Job: tuned")
            wait_for_a_round(zoe)
            wait_for_credit(bob, cleo, "updates")
            release(zoe)
            bob.sees("Release: v1")
            assert all(answers(bob))
            assert press_ctrl_c(zoe.node) == 0
