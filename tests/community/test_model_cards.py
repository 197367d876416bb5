"""A release describes itself in its model card and GGUF file, and can be published and served."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from charter_club import STEP, founded
from community_club import Club
from exports import hub_snapshot
from huggingface_hub import ModelCard
from job_swarm import FedSwarm
from objective_jobs import write_model
from released_models import model as model
from released_models import trained

from p2pnet.cli.node.license_report import LicenseReport
from p2pnet.client.session import Session
from p2pnet.community.releases import card_writer
from p2pnet.dashboard.page.snapshot import _provenance
from p2pnet.errors import NotFoundError, UnreachableError, UsageError
from p2pnet.http_api.access import Access
from p2pnet.http_api.server import Api
from p2pnet.language.checkpoints.gguf_header import read_header
from p2pnet.language.export.provenance import Provenance
from p2pnet.v1.control_pb2 import FiguresReply, FiguresRequest

pytestmark = [pytest.mark.runs_on("virtual asyncio"), pytest.mark.more]

ROWS = [{"prompt": "?", "completion": "aaaa"}] * 4


def publish(path: Path) -> Path:
    """Makes a checkpoint look like the download of ann/tiny."""
    path = shutil.copytree(path, hub_snapshot(path.parent), dirs_exist_ok=True)
    (path / "README.md").write_text("---\nlicense: apache-2.0\n---\n")
    (path / "LICENSE").write_text("Share it.")
    return path


async def update(report: LicenseReport, session: Session) -> None:
    """A simulated node has no figures."""
    ask_node = session.ask_node

    async def answer(request: Any) -> Any:
        return FiguresReply() if isinstance(request, FiguresRequest) else await ask_node(request)

    with mock.patch.object(session, "ask_node", answer):
        await report.update(session)


async def test_a_community_s_release_has_a_card_and_is_served_alone(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with FedSwarm(tmp_path / "swarm", "az") as swarm:
        club = Club(swarm, "a")
        ann = club.founder
        base = await ann.import_model(publish(write_model(tmp_path / "model")), name="tiny")
        await update(report := LicenseReport(tmp_path), club.bob.session)
        with pytest.raises(UsageError, match="is not a licence's identifier"):
            await ann.register_data("facts", ROWS, license="CC BY")
        facts = await ann.register_data("facts", ROWS, license="cc-by-4.0")
        await ann.register_data("tokens", ROWS, "tiny", license="mit")
        notes = await ann.register_data("notes", ROWS)
        assert (facts["license"], notes["license"]) == ("cc-by-4.0", None)
        assert facts["source"] == notes["source"]
        adapter = await base.adapter(2)
        data = [facts["dataset_id"], "tokens#weight=2", "notes"]
        await adapter.train(data, batch_size=2, validation=[{"prompt": "!", "completion": "a"}])
        await ann.propose(release="best", of=adapter.name)
        (listed,) = await ann.releases()

        release = await club.bob.network(club.id)
        for relation in ("adapter", "finetune"):
            path = tmp_path / relation
            await release.export(path, merge=relation == "finetune")
            assert (path / "LICENSE").read_text() == "Share it."
            card = ModelCard.load(path / "README.md")
            assert (card.data.base_model, card.data.license) == ("ann/tiny", "apache-2.0")
            assert card.data["base_model_relation"] == relation
            assert card.data.eval_results[0].metric_value == listed["score"]["loss"]
            for expected in (
                f"`facts` `{facts['dataset_id']}`, licence `cc-by-4.0`",
                "licence `mit`",
                "licence `unknown`",
                "LoRA rank `2`",
                "batch size `2`",
                listed["contributors"][0]["peer_id"][-6:],
                listed["verification"]["text"],
                listed["digest"],
            ):
                assert expected in card.text
        assert "p2pnet" not in (path / "config.json").read_text()
        assert await _provenance(club.bob.session) == Provenance(
            "ann/tiny", "apache-2.0", license_files={"LICENSE": "Share it."}
        )

        for each, lines in ((report, 1), (LicenseReport(tmp_path), 2)):  # the latter joins now
            await update(each, club.bob.session)
            assert caplog.text.count("the community's base model ann/tiny has") == lines
        (saved,) = (tmp_path / "licenses").iterdir()
        assert saved.read_text() == "LICENSE:\n\nShare it."

        api = Api(club.bob, Access(), releases_only=True)
        (served,) = await api._models()
        assert (await api._network(f"{served['id']}@v1")).name == release.name
        for name in ("tiny", adapter.name, adapter.info.network_id):
            with pytest.raises(NotFoundError, match="there is no model"):
                await api._network(name)


async def test_published_files_still_verify(
    model: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with founded(tmp_path) as club:
        adapter = await trained(club, publish(model))
        await adapter.export(tmp_path / "unreleased")
        await adapter.export(tmp_path / "weights.npz")
        assert (tmp_path / "weights.npz.LICENSE").read_text() == "Share it."
        assert caplog.text.count("ann/tiny has the licence apache-2.0 (see LICENSE)") == 3
        assert "The training was not verified." in (tmp_path / "unreleased/README.md").read_text()
        await club.decide(release=STEP, of=adapter.name)
        release = await club.eve.network(club.charter)

        with mock.patch.object(card_writer, "summarize", side_effect=UnreachableError("down")):
            await release.export(path := tmp_path / "downloaded")
        assert "README.md does not describe the training (down)" in caplog.text
        (path / ".cache/huggingface").mkdir(parents=True)
        for name in ("README.md", ".gitattributes", ".cache/huggingface/.gitignore"):
            (path / name).write_text("edited")
        await club.eve.verify_release(path, club.charter)
        (path / "README.md").unlink()
        await club.eve.verify_release(path, club.charter)

        await release.export(gguf := tmp_path / "new.gguf")
        with gguf.open("rb") as file:
            assert read_header(file.read, "").values["general.base_model.0.name"] == "ann/tiny"
        assert Provenance.of_checkpoint(gguf).license == "apache-2.0"
        with mock.patch.object(Provenance, "gguf_values", return_value={}):
            await release.export(tmp_path / "earlier.gguf")
        await club.eve.verify_release(tmp_path / "earlier.gguf", club.charter)
        gguf.write_bytes(gguf.read_bytes().replace(b"apache-2.0", b"apache-1.0"))
        with pytest.raises(UsageError, match="its contents differ"):
            await club.eve.verify_release(gguf, club.charter)
