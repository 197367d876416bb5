"""R34: one real community trains and releases a model over slow home links, without help.

Three trusted nodes can be dialled, and four volunteers are each behind their own NAT. All have
5 Mbit/s up and 25 down, with round trips of 80 ms. The commands follow docs/community/community.md.
Since seven nodes share a few cores, the samples are short, and a round has one step.

It takes about an hour, mostly for the transfers of SmolLM2-135M.
"""

from __future__ import annotations

import json
import math
import signal
import statistics
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any

import psutil
import pytest
from homes import Homes
from swarm import START_S

from benchmarks.community.machines import blob_bytes
from benchmarks.processes import Processes
from benchmarks.runtime.home_links import HomeLinks, Speed, why_no_homes
from p2pnet.base.units import format_size
from p2pnet.graph.round_needs import PROCESS_BYTES
from p2pnet.language.checkpoints import hub
from p2pnet.node.event_bus import read_lines

pytestmark = [
    pytest.mark.skipif(bool(why_no_homes()), reason=why_no_homes()),
    pytest.mark.release,
]

LINK = Speed(up_mbit=5, down_mbit=25, round_trip_ms=80)
MACHINE = ("--cpus", "1", "--memory", "2GiB")
ROUNDS, BATCH = 76, 4
FOUNDER_STALL_S = 120.0
COMMAND_S = 3600.0
ROUND_S_MAX = 1800.0  # the first one waits for the model
SAMPLE_EVERY_S = 2.0
TOLERANCE = 0.25


class Community:
    """The machines, and the peaks of what they use."""

    def __init__(self, homes: Homes, internet: HomeLinks) -> None:
        self.homes, self.internet = homes, internet
        self.trusted = [internet.at_line(LINK) for _ in range(3)]
        self.volunteers = [internet.behind_nat(LINK) for _ in range(4)]
        self.founder = self.trusted[0]
        self.peaks = defaultdict[str, Counter[str]](Counter)  # by host, then by a key of `plan`
        self._traffic: list[tuple[int, dict[str, int]]] = []  # at each new commit
        self._began = time.monotonic()

    def govern(self, *words: object) -> Any:
        """Runs a command of the founder, and returns its last line."""
        self.say(" ".join(map(str, words)))
        done = self.homes.cli(self.founder, *map(str, words), timeout_s=COMMAND_S)
        assert done.rc == 0, done
        return json.loads(done.out.splitlines()[-1])

    def say(self, text: str) -> None:
        print(f"{time.monotonic() - self._began:5.0f} s: {text}", flush=True)  # noqa: T201

    def found(self) -> str:
        """Starts all but the last volunteer, and returns the link."""
        homes = self.homes
        homes.join(self.founder, *MACHINE)
        link = self.govern("community", "create", "atlas", "--public")["link"]
        for host in (*self.trusted[1:], *self.volunteers[:-1]):
            homes.join(host, link, *MACHINE)
            homes.processes[host].next_event("community")
        self.govern("propose", *(f"--add-trusted={homes.peer_ids[h]}" for h in self.trusted[1:]))
        return str(link)

    def commits(self) -> set[int]:
        """The steps of the commits. Each round has one step, and several may share a commit."""
        files = self.homes.directory.glob("*/events.jsonl")
        lines = (line for file in files for line in read_lines(file) if '"committed"' in line)
        return {json.loads(line).get("step", 0) for line in lines} - {0}

    def train_until(self, step: int) -> None:
        """Measures until a step is committed. It fails only for lack of progress."""
        reached, since = 0, time.monotonic()
        while reached < step:
            assert time.monotonic() < since + ROUND_S_MAX, self.govern("jobs")
            time.sleep(SAMPLE_EVERY_S)
            self.measure()
            if (newest := max(self.commits(), default=0)) > reached:
                reached, since = newest, time.monotonic()
                totals = {host: self.internet.traffic_bytes(host) for host in self.homes.processes}
                self._traffic.append((reached, totals))
        self.say(f"step {reached} is committed")

    def measure(self) -> None:
        for host, process in self.homes.processes.items():
            disk_bytes = blob_bytes(self.homes.directory / host)
            memory_bytes = psutil.Process(process.pid).memory_info().rss
            self.peaks[host] |= {"disk_bytes": disk_bytes, "memory_bytes": memory_bytes}

    def round_bytes(self, hosts: list[str], of: Callable[[list[int]], float]) -> float:
        """The usual traffic of a round, with the hosts' combined by `of`."""
        return statistics.median(
            of([after[host] - before[host] for host in hosts]) / (last - first)
            for (first, before), (last, after) in pairwise(self._traffic[::2])
        )

    def stall_founder(self) -> None:
        self.homes.processes[self.founder].signal(signal.SIGSTOP)
        time.sleep(FOUNDER_STALL_S)
        self.homes.processes[self.founder].signal(signal.SIGCONT)

    def switch_all_off_and_on(self) -> None:
        processes = self.homes.processes
        for process in processes.values():
            process.signal(signal.SIGTERM)
        for process in processes.values():
            process.wait(START_S)
        self.homes.end()
        for host in reversed(list(processes)):
            self.homes.join(host, *MACHINE)


@pytest.fixture
def community(tmp_path: Path) -> Iterator[Community]:
    with Processes(tmp_path) as processes, HomeLinks(processes, tmp_path) as internet:
        homes = Homes(internet, tmp_path)
        try:
            yield Community(homes, internet)
        finally:
            homes.end()


def write_sums(path: Path, numbers: range) -> Path:
    path.write_text("".join(json.dumps({"text": f"{n}+7={n + 7}"}) + "\n" for n in numbers))
    return path


def tell_story(community: Community, model: Path, folder: Path) -> dict[str, Any]:
    """Returns the needs that `plan` has predicted."""
    homes, govern = community.homes, community.govern
    link = community.found()
    data = write_sums(folder / "sums.jsonl", range(ROUNDS * BATCH))
    held_out = write_sums(folder / "held_out.jsonl", range(900, 904))
    govern("data", "register", data, "--name", "sums")
    govern("propose", "--add-data", "sums")
    job = model, "--adapter", "r=8,rounds=1", "--batch-size", BATCH
    needs = govern("plan", *job)["rounds"]["needs"]
    job += "--epochs", 1, "--rehearsal", 0  # as for a large job
    govern(
        "train", *job, "--name", "tuned", "--validate", held_out, "--validate-every", 10, "--detach"
    )

    community.train_until(12)
    community.stall_founder()
    community.train_until(22)
    heir, retired = homes.peer_ids[community.volunteers[0]], homes.peer_ids[community.trusted[-1]]
    govern("propose", "--add-trusted", heir, "--remove-trusted", retired)
    community.train_until(30)
    community.switch_all_off_and_on()
    community.train_until(35)
    homes.join(community.volunteers[-1], link, *MACHINE)
    community.train_until(ROUNDS)

    govern("attach", "tuned")
    (done,) = govern("jobs")
    credits = {row["peer_id"]: row["updates"] + row["replays"] for row in govern("credits")}
    community.say(f"{max(community.commits())} rounds; updates and replays: {[*credits.values()]}")
    members = govern("status", "tuned")["volunteers"]["peers"]  # only while the network is in use
    govern("propose", "--release", "best", "--of", "tuned")
    community.measure()
    (release,) = govern("releases")

    assert done["state"] == "done"
    assert max(community.commits()) >= 40
    assert len(done["scores"]) == math.ceil(ROUNDS / 10)
    assert release["step"] == min(done["scores"], key=lambda score: score["loss"])["step"]
    assert [host for host in community.volunteers if not credits.get(homes.peer_ids[host])] == []
    assert not [row for row in members if row["until_ms"]]
    return dict(needs)


def test_r34(community: Community, tmp_path: Path) -> None:
    needs = tell_story(community, hub.download("HuggingFaceTB/SmolLM2-135M-Instruct"), tmp_path)
    for planned in needs.values():
        planned["memory_bytes"] += PROCESS_BYTES  # the peaks are those of whole processes
    unchanged = {"trusted": community.trusted[:2], "volunteer": community.volunteers[1:3]}
    used = {
        role: community.peaks[one] | community.peaks[other]
        for role, (one, other) in unchanged.items()
    }
    used["trusted"]["round_bytes"] = community.round_bytes(
        [*community.trusted, community.volunteers[0]], max
    )
    used["volunteer"]["round_bytes"] = community.round_bytes(
        unchanged["volunteer"], statistics.mean
    )
    ratios = {}
    for role, sizes in used.items():
        for key, size in sizes.items():
            ratio = ratios[role, key] = size / needs[role][key]
            community.say(f"{role}, {key}: {format_size(size)}, {ratio:.2f} of the plan")
    assert {key: ratio for key, ratio in ratios.items() if abs(ratio - 1) > TOLERANCE} == {}
