"""The example script for an unattended week, as it is written, and the metrics that watch it."""

from __future__ import annotations

import runpy
import sys
from pathlib import Path
from unittest import mock
from urllib.parse import urljoin
from urllib.request import urlopen

import pytest
from data_contributions import example
from manual import ROOT
from prometheus_client.parser import text_string_to_metric_families
from scripted_model import published
from swarm import Node, Swarm

from p2pnet.api.community.releases import ReleaseMethods
from p2pnet.errors import WorseReleaseError
from p2pnet.training import small_jobs

SCRIPT = ROOT / "examples/weekly_release.py"


def metrics(node: Node) -> dict[str, float]:
    with urlopen(urljoin(node.ready["dashboard"], "/metrics")) as page:
        families = text_string_to_metric_families(page.read().decode())
    return {sample.name: sample.value for family in families for sample in family.samples}


@pytest.mark.more
def test_weeks_without_a_governor(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    published(tmp_path / "model", layers=1)
    monkeypatch.setattr(small_jobs, "look_like_facts", lambda *_: False)  # it cannot learn them
    with Swarm(tmp_path) as swarm:
        node = swarm.join("--dashboard", "127.0.0.1:0")
        ann = node.client
        bob = swarm.join(ann.create_community("club")["link"], "--memory", "0").client
        ann.import_model(tmp_path / "model", name="base", context=64)
        monkeypatch.setenv("P2PNET_DATA_DIR", str(node.data_dir))

        def week(*flags: str) -> tuple[int, int]:
            """Returns the numbers of releases, and of steps that were ever trained."""
            monkeypatch.setattr(sys, "argv", [str(SCRIPT), "base", *flags])
            runpy.run_path(str(SCRIPT), run_name="__main__")
            return len(ann.releases()), sum(job["step"] for job in ann.jobs())

        for name in ("facts", "spam"):
            bob.register_data(name, [example(f"{name}?", "dog")])
        ann.propose(add_data="spam")
        ann.propose(remove_data="spam")
        assert week() == (0, 0), "nothing is accepted unread by default"

        worse = WorseReleaseError("it is worse", {})
        with (
            mock.patch.object(ReleaseMethods, "_review", side_effect=worse),
            pytest.raises(SystemExit, match="it is worse"),
        ):
            week("--accept-new")
        [job] = ann.jobs()
        assert (job["state"], ann.releases()) == ("done", [])
        assert week("--accept-new") == (1, job["step"]), "the finished job is not repeated"
        assert [each["name"] for each in ann.releases()[0]["data"]] == ["facts"]
        assert week("--accept-new") == (1, job["step"])

        found = metrics(node)
        assert (found["p2pnet_release_number"], found["p2pnet_open_proposals"]) == (1, 0)
        assert 0 < found["p2pnet_release_age_seconds"] < 3600
        assert found["p2pnet_free_disk_bytes"] > 0 < found["p2pnet_lent_disk_bytes"]

        ann.propose(add_governors=bob.owner().peer_id, threshold=2)
        assert metrics(node)["p2pnet_open_proposals"] == 1
        with pytest.raises(SystemExit, match="Governors must first decide"):
            week()

        bob.sign(ann.proposals()[0]["id"])
        ann.register_data("more", [example("more?", "cat")])
        bob.sign(ann.propose(add_data="more")["id"])
        monkeypatch.setattr(Path, "home", lambda: tmp_path)
        assert week()[0] == 1
        bob.object_to(ann.proposals()[0]["id"], "not this one")
        with pytest.raises(SystemExit, match="Governors did not accept"):
            week()
        assert ann.proposals() == []
