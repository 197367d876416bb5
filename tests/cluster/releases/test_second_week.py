"""A community's second week on five real nodes, with the commands of docs/community/community.md.

Three generations are released, and the third is worse and is rolled back. Bob pauses often, Cleo's
machine is five times slower, Dan restarts his node, Eve leaves, and Ann, the founder, is offline
for ten minutes, or for `P2PNET_TEST_OFFLINE_S`. Nobody is penalized, and every terminal says what
is going on.
"""

from __future__ import annotations

import json
import os
import re
import signal
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from scripted_model import published
from swarm import Swarm, until
from terminals import Person, repeated
from versions import SLOW_S

from p2pnet.demo.invented_facts import write_conversations
from p2pnet.errors import P2PNetError

pytestmark = pytest.mark.release

OFFLINE_S = float(os.environ.get("P2PNET_TEST_OFFLINE_S", "600"))
PAUSES_EVERY, PAUSES_S = 3, 5  # Bob pauses in every third of his rounds
LOOKS_EVERY_S = 3.0
ASK = 'p2pnet chat atlas --message "Who is the mayor of Zorblat?"'


@dataclass
class Week:
    """The five people, and the folder with their files."""

    folder: Path
    ann: Person
    bob: Person
    cleo: Person
    dan: Person
    eve: Person

    def train(self, base: object, name: str, flags: str, rounds: object = "auto") -> str:
        """Ann trains a generation."""
        return self.ann.type(
            f"p2pnet train {base} --adapter r=8,lr=0.003,rounds={rounds} --name {name} {flags} "
            f"--rehearsal 0 --validate {self.folder}/questions.jsonl"
        )

    def rounds_of(self, person: Person) -> int:
        """How many rounds have begun with this trainer, in all jobs."""
        events = (self.ann.data_dir / "events.jsonl").read_text().splitlines()
        return sum('"round_begun"' in line and person.peer_id in line for line in events)

    def updates(self, network: str) -> dict[str, int]:
        """How many updates have counted, by peer. Asserts that nobody is penalized."""
        with self.ann.client() as client:
            found = client.network(network)
            for row in found.status().volunteers.peers:
                assert row.standing not in ("quarantined", "suspended"), row
                assert not row.times, row
            assert not found.quarantined()
            return {row["peer_id"]: row.get("updates", 0) for row in found.credits()}

    def wait_for_updates(self, network: str, *people: Person) -> None:
        """Waits until further updates of all these people have counted."""
        before: list[dict[str, int]] = []

        def have_counted() -> bool:
            threading.Event().wait(LOOKS_EVERY_S)
            try:
                now = self.updates(network)
            except P2PNetError:  # Ann's node has only just returned
                return False
            before.append(now)
            return all(now.get(p.peer_id, 0) > before[0].get(p.peer_id, 0) for p in people)

        until(have_counted, SLOW_S, f"updates of {[each.name for each in people]} count")


@pytest.fixture
def week(tmp_path: Path) -> Iterator[Week]:
    published(tmp_path / "model")
    write_conversations(tmp_path)
    nonsense = [{"role": "user", "content": "Who?"}, {"role": "assistant", "content": "#%&" * 9}]
    (tmp_path / "nonsense.jsonl").write_text((json.dumps({"messages": nonsense}) + "\n") * 80)
    with Swarm(tmp_path) as swarm:
        people = [Person(swarm, name) for name in ("ann", "bob", "cleo", "dan", "eve")]
        yield Week(tmp_path, *people)
        for person in people:
            person.save_screens()


def test_the_second_week(week: Week) -> None:
    def pause(ended: threading.Event) -> None:
        due = week.rounds_of(week.bob) + PAUSES_EVERY
        while not ended.wait(1.0):
            if week.rounds_of(week.bob) >= due:
                week.bob.type(f"p2pnet pause --for {PAUSES_S}s")
                return

    found(week)
    with week.cleo.slowed(5), repeated(pause):
        first_generation(week)
        second_generation(week)
        third_generation(week)
    share_and_roll_back(week)


def found(week: Week) -> None:
    ann, bob = week.ann, week.bob
    ann.join("--name", "ann")
    [link] = re.findall(r"p2pnet://\S+", ann.type("p2pnet community create atlas --public"))
    for person in (bob, week.cleo, week.dan, week.eve):
        person.join(link, "--name", person.name)
    bob.sees("no job is running")
    bob.type(f"p2pnet data register {week.folder}/facts.jsonl --name facts")
    ann.type("p2pnet propose --add-data facts")


def first_generation(week: Week) -> None:
    week.train(week.folder / "model", "first", "--epochs 3")
    week.updates("first")
    week.ann.type("p2pnet propose --release latest --of first")
    week.eve.sees("Release: v1")
    week.eve.type(ASK)


def second_generation(week: Week) -> None:
    ann, bob, cleo, dan, eve = week.ann, week.bob, week.cleo, week.dan, week.eve
    week.train("atlas", "second", "--epochs 2000 --detach", rounds=5)  # short, as the test waits
    week.wait_for_updates("second", bob, cleo, eve)
    for person in (bob, cleo, eve):
        person.sees("Job: second")
        person.sees("Work: this machine (trains|verifies)")
    bob.sees("Paused")
    assert "second" in eve.type("p2pnet status")

    dan.node.signal(signal.SIGINT)
    assert dan.node.wait(SLOW_S) == 0
    dan.join()
    week.wait_for_updates("second", dan)

    outage(week)
    week.wait_for_updates("second", bob, cleo, dan, eve)

    eve.type("p2pnet community leave")
    assert eve.node.wait(SLOW_S) == 0
    assert (eve.data_dir / "identity").exists()
    assert not any(eve.data_dir.glob("blobs/**/*"))
    week.wait_for_updates("second", dan)
    ann.type("p2pnet stop second")
    assert "worse" not in ann.type("p2pnet propose --release latest --of second")
    dan.sees("Release: v2")


def outage(week: Week) -> None:
    volunteers = week.bob, week.cleo, week.dan, week.eve
    before = [len(person.node.lines) for person in volunteers]
    week.ann.node.signal(signal.SIGKILL)
    back_at = time.monotonic() + OFFLINE_S
    for person, lines in zip(volunteers, before, strict=True):
        person.sees("trusted nodes are offline", lines)
    assert "trusted nodes are offline" in week.dan.type("p2pnet status")
    assert "trusted nodes of atlas are offline" in week.dan.attempt("p2pnet jobs").sentence()
    week.eve.type(ASK)
    before = [len(person.node.lines) for person in volunteers]
    threading.Event().wait(back_at - time.monotonic())
    week.ann.join()
    assert "second" in week.ann.type("p2pnet jobs")
    for person, lines in zip(volunteers, before, strict=True):
        person.sees("Job: second", lines)


def third_generation(week: Week) -> None:
    nonsense = week.folder / "nonsense.jsonl"
    week.train("atlas", "third", f"--epochs 3 --data {nonsense} --allow-strangers")
    week.updates("third")
    stopped = week.ann.attempt("p2pnet propose --release latest --of third")
    assert (stopped.rc, "To release it anyway" in stopped.err) == (1, True)
    week.ann.type("p2pnet propose --release latest --of third --no-compare")
    week.dan.sees("Release: v3")


def share_and_roll_back(week: Week) -> None:
    ann, bob, cleo, dan = week.ann, week.bob, week.cleo, week.dan

    def score(name: str) -> str:
        shown = dan.type(f"p2pnet evaluate {name} --data {week.folder}/questions.jsonl")
        return re.findall(r"loss [\d.]+", shown)[-1]

    scores = [score(name) for name in ("atlas@v2", "atlas")]
    assert scores[0] != scores[1]
    read_out = "".join(person.type("p2pnet charter fingerprint") for person in (bob, cleo))
    digits = re.findall(r"(?:[0-9a-f]{4}-){4}[0-9a-f]{4}", read_out)
    confirmed = " ".join(f"--fingerprint {each}" for each in digits)
    ann.type(
        "p2pnet propose --add-trusted bob --add-trusted cleo --add-governor bob "
        f"--add-governor cleo --threshold 2 {confirmed}"
    )
    bob.type(f"p2pnet sign {confirmed}")
    lines = len(dan.node.lines)
    ann.type("p2pnet propose --release v2")
    cleo.type("p2pnet sign")
    dan.sees("Release: v2", lines)
    assert score("atlas") == scores[0]

    listed = dan.type("p2pnet releases")
    assert re.findall(r"\bv\d\b", listed)[:3] == ["v1", "v2", "v3"]
    credited = dan.type("p2pnet credits")
    assert all(name in credited for name in ("ann", "bob", "cleo", "dan", "eve", "you)"))
    assert "no job is running" in dan.type("p2pnet status")
    ann.type(f"p2pnet community page --output {week.folder}/site")
    assert "v3" in (week.folder / "site" / "index.html").read_text()
    week.updates("second")
