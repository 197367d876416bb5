"""The page's actions import a model, share only the chosen columns, and obey the charter."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest
from community_club import Club
from data_contributions import community
from job_swarm import FedSwarm
from mock_hub import mock_hub as mock_hub
from objective_jobs import write_model

from p2pnet.client import datasets
from p2pnet.dashboard.community_poller import waiting_datasets
from p2pnet.dashboard.dataset_review import DatasetReviewer
from p2pnet.dashboard.governing import actions, spreadsheets
from p2pnet.dashboard.governing.files import Files
from p2pnet.errors import P2PNetError
from p2pnet.language.data.sources import fetch_records

pytestmark = pytest.mark.runs_on("virtual asyncio")

ASKED = "In short, what is #1 & why?"
FORM = f"E-mail;{ASKED};Reply\neve@example.org;Where?;Here.\njoe@example.org;When?;Now.\n"


async def test_a_contribution_has_what_its_preview_showed(tmp_path: Path) -> None:
    async with community(tmp_path) as club:
        session = club.ann.session
        with closing(Files()) as files:
            with files.uploads.new() as (upload, folder):
                (folder / "form.csv").write_text(FORM)
            values = {"upload": upload, "file": "form.csv", "inputs": [ASKED], "reply": "Reply"}
            action = actions.Contribute.model_validate(values, context=files)
            shown = spreadsheets.preview(action.path(), action.choice())["shown"]
            assert (await action.run(club.ann))["samples"] == 2
            assert not folder.exists()
        (waiting,) = await waiting_datasets(session)  # although it is a governor's
        reviewed = (
            await DatasetReviewer(session, club.ann.owner().peer_id).page(waiting["id"], 0)
        )["shown"]
        assert [each["fields"] for each in reviewed] == [each["fields"] for each in shown]
        dataset, holders = await datasets.existing(session, waiting["id"])
        shared = (await datasets.download(session, dataset, holders)).x.tobytes()
        for private in ("example.org", folder.parent.name):
            assert private.encode() not in shared + dataset.signed.payload

        await club.propose(add_data=f"{waiting['id']}#without=0")
        (listed,) = club.swarm.community.mix
        excerpt = await fetch_records(session, *await datasets.existing(session, listed))
        assert excerpt.columns().inputs == (ASKED,)
        assert await waiting_datasets(session) == []


@pytest.mark.more
async def test_a_member_downloads_a_release_only_if_the_charter_allows_it(
    tmp_path, mock_hub
) -> None:
    model, reports = write_model(tmp_path / "model"), {}
    mock_hub.push("ann/tiny", {file.name: file.read_bytes() for file in model.iterdir()})
    actions.PROGRESS_LISTENER.set(lambda text, share: reports.update({text.split()[0]: share}))
    async with FedSwarm(tmp_path / "swarm", "az") as swarm:
        club = Club(swarm, "a")
        await actions.Import(source="ann/tiny", name="tiny").run(club.founder)
        await club.founder.propose(release="latest", of="tiny", compare=False)
        with closing(Files()) as files:
            values = {"community": swarm.community.name, "release": 1}
            export = actions.Export.model_validate(values, context=files)
            result = await export.run(club.bob)
            file = files.exports.file(result["folder"], result["files"][0]["name"])
            assert file.read_bytes().startswith(b"GGUF")
            assert reports == {"downloading": 1, "storing": 1, "writing": 1}
            await club.founder.propose(access={"export": "owner"})
            with pytest.raises(P2PNetError, match="only the governors"):
                await export.run(club.bob)
            await export.run(club.founder)
