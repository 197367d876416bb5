"""The guides for a lab and for a founder at home work on real nodes behind NAT.

The lab has 3 machines, or 12 with --as-written.
"""

from __future__ import annotations

import json
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest
from homes import Homes
from model_families import saved
from scale import SCALE
from swarm import PYTHON, START_S, until
from tokenizer_files import KINDS, files

from p2pnet.bootstrap.link import parse_link
from p2pnet.demo.virtual_internet import missing_requirement

pytestmark = pytest.mark.skipif(bool(missing_requirement()), reason=missing_requirement())

SMALL = ("--dedicated", "--cpus", "1", "--memory", "1GiB")
MACHINE_S = 120.0  # for each machine to start and take its turn, since all share a few cores
# On such fast links, the bandwidth probes of a few nodes add up to the size of the test's model.
WITH_SMALL_PROBES = """\
import runpy
from p2pnet.node import bandwidth_probe
bandwidth_probe.SIZES = bandwidth_probe.SIZES[:1]
runpy.run_module("p2pnet", run_name="__main__")
"""


def office(homes: Homes, count: int) -> list[str]:
    hosts = [homes.internet.home()]
    while len(hosts) < count:
        hosts.append(homes.internet.beside(hosts[-1]))
    return hosts


def wait_until_left_out(homes: Homes, founder: str, counts: dict[str, int]) -> list[str]:
    """Returns the warnings of `status`."""

    def report() -> dict[str, list[str]] | None:
        found = homes.cli(founder, "status").json["participation"]
        return found if found["left_out"] == counts else None

    return until(report, START_S, f"status counts {counts}")["warnings"]


@pytest.mark.release
def test_the_founder_is_told_who_is_left_out(homes: Homes) -> None:
    founder, lab = homes.internet.public(), office(homes, 2)
    homes.join(founder, *SMALL)
    link = homes.cli(founder, "community", "create", "club", "--public").json["link"]
    for host in lab:
        homes.join(host, link, *SMALL)
    (warning,) = wait_until_left_out(homes, founder, {"subnet": 1})
    assert "invite --machines" in warning
    homes.cli(lab[0], "join", homes.cli(founder, "invite", "--machines", "1").json["link"])
    assert not wait_until_left_out(homes, founder, {})


@pytest.mark.release
def test_a_founder_at_home_trusts_a_small_server(homes: Homes) -> None:
    server, founder = homes.internet.public(), homes.internet.home()
    address = homes.join(server, "--public", "--memory", "0")["addrs"][0]
    homes.join(founder, "--bootstrap", address, *SMALL)
    until(lambda: homes.reach(founder)[founder] == "relayed", START_S, "it has a relay")
    made = homes.cli(founder, "community", "create", "club", "--public")
    assert "No trusted node can be dialled" in made.err
    homes.processes[server].end()
    homes.join(server, made.json["link"])
    for _ in range(2):
        homes.join(homes.internet.home(), made.json["link"], *SMALL)
    assert "--add-trusted" in wait_until_left_out(homes, founder, {"subnet": 1})[-1]
    decided = homes.cli(founder, "propose", "--add-trusted", homes.peer_ids[server]).json
    assert decided["stage"] == "decided"
    assert not wait_until_left_out(homes, founder, {})


@pytest.mark.release
def test_a_founder_at_home_keeps_the_server_in_a_private_community(homes: Homes) -> None:
    def join_by_invitation(host: str, link: str, *flags: str) -> None:
        homes.join(host, link, *flags)
        until(lambda: "seated" in "".join(homes.processes[host].lines), MACHINE_S, "it has a seat")

    server, founder = homes.internet.public(), homes.internet.home()
    homes.join(founder, homes.join(server, "--memory", "0")["link"], *SMALL)
    until(lambda: homes.reach(founder)[founder] == "relayed", START_S, "it has a relay")
    link = homes.cli(founder, "community", "create", "club").json["link"]
    homes.processes[server].end()
    join_by_invitation(server, link)
    decided = homes.cli(founder, "propose", "--add-trusted", homes.peer_ids[server]).json
    assert decided["stage"] == "decided"
    join_by_invitation(homes.internet.home(), homes.cli(founder, "invite").json["link"], *SMALL)


def write_model(path: Path) -> int:
    """Saves a model that is far larger than its adapter. Returns the size of its weights."""
    sizes = {"vocab_size": 384, "hidden_size": 1024, "intermediate_size": 4096}
    saved(path, "llama", sizes | {"num_hidden_layers": 1})
    for name, text in files(KINDS["GPT-2"]()).items():
        if name != "config.json":
            (path / name).write_text(text)
    return sum(file.stat().st_size for file in path.glob("*.safetensors"))


def downloaded_bytes(homes: Homes, host: str) -> int:
    """All that a host's router has received from the internet."""
    command = [*homes.internet.router(host)[0], "ip", "-json", "-stats", "link", "show", "out"]
    (link,) = json.loads(subprocess.run(command, check=True, capture_output=True).stdout)
    return int(link["stats64"]["rx"]["bytes"])


def wait_until_all_work(homes: Homes, founder: str, hosts: list[str]) -> None:
    def work() -> dict[str, int]:
        found = homes.cli(founder, "credits")
        rows = found.json if found.rc == 0 else ()
        return {row["peer_id"]: row["updates"] + row["replays"] for row in rows}

    before = until(work, len(hosts) * MACHINE_S, "there are credits")

    def all_have_more() -> bool:
        now, peers = work(), (homes.peer_ids[host] for host in hosts)
        return all(now.get(peer, 0) > before.get(peer, 0) for peer in peers)

    until(all_have_more, len(hosts) * MACHINE_S, "every machine has trained or verified")


@pytest.mark.release
@pytest.mark.alone
def test_a_lab_trains_a_private_model(
    homes: Homes, tmp_path: Path, figure: Callable[[str], None]
) -> None:
    founder, outsider = homes.internet.public(), homes.internet.public()
    lab = office(homes, 12 if SCALE.as_written else 3)
    model, texts = tmp_path / "model", tmp_path / "sums.jsonl"
    base_bytes = write_model(model)
    texts.write_text("".join(json.dumps({"text": f"{n}+1={n + 1}"}) + "\n" for n in range(400)))

    homes.program = PYTHON, "-c", WITH_SMALL_PROBES
    homes.join(founder, *SMALL)
    link = homes.cli(founder, "community", "create", "atlas").json["link"]
    plain = str(parse_link(link))
    for host in lab:
        homes.join(host, link, "--name", host, *SMALL)
    started = homes.cli(
        founder, "train", str(model), "--adapter", "r=1,rounds=2", "--name", "tuned",
        "--data", str(texts), "--epochs", "1000", "--detach",
    )  # fmt: skip
    assert started.rc == 0, started.err
    wait_until_all_work(homes, founder, lab)
    copies = downloaded_bytes(homes, lab[0]) / base_bytes
    figure(f"{copies:.2f} copies of the base have crossed the uplink")

    homes.end()  # for the night
    for host in (*lab, founder):
        homes.join(host, *SMALL)
    wait_until_all_work(homes, founder, lab)

    banned, *others = lab
    assert homes.cli(founder, "community", "ban", banned).json["changed"]
    until(lambda: "has banned this machine" in homes.processes[banned].err, 60, "it is told")
    wait_until_all_work(homes, founder, others)

    assert homes.join(outsider, plain, "--memory", "0")["community"]["name"] is None
    until(lambda: "for an invitation" in homes.processes[outsider].err, START_S, "it is refused")
    assert len(homes.cli(outsider, "members").json) == 1
    assert 1 <= copies <= 2, "the base crosses the uplink at most twice"
