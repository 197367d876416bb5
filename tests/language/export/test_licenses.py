"""A checkpoint's licence files reach every kind of export, and their conditions are stated."""

from __future__ import annotations

from pathlib import Path
from unittest import mock

import huggingface_hub
import pytest
from export_cases import FILES, as_gguf, card_with, exported
from exports import hub_snapshot
from objective_jobs import write_model

from p2pnet.api.community.release_files import difference
from p2pnet.language.checkpoints.license_files import LICENSE_BYTES_MAX
from p2pnet.language.export.provenance import Provenance

TEXTS = {"LICENSE": 'The "Model" is © Ann.\n', "NOTICE.txt": "By Ann.\n"}


def provenance_of(folder: Path, license: str, texts: dict[str, str]) -> Provenance:
    for name, text in {"README.md": f"---\nlicense: {license}\n---\n", **texts}.items():
        (folder / name).write_bytes(text.encode())
    return Provenance.of(Provenance.of_checkpoint(folder).added_to(FILES))


@pytest.mark.parametrize(
    ("license", "duty", "notice"),
    [
        ("Apache-2.0", "state their changes", ""),
        ("gemma", "also those of an API", "Gemma is provided under"),
        ("llama3.2", 'name with "Llama"', "Llama 3.2 is licensed under"),
        ("other\nlicense_name: llama3", 'name with "Llama 3"', "Meta Llama 3 is licensed"),
        ("other\nlicense_name: qwen-research", "non-commercial", "Qwen is licensed under"),
    ],
)
def test_usual_conditions_are_stated(license: str, duty: str, notice: str, tmp_path: Path) -> None:
    found = provenance_of(tmp_path, license, {})
    assert duty in found.conditions
    assert ("uses or shares" in found.conditions) == (license != "Apache-2.0")
    assert "its text is not included" in found.conditions
    assert found.license_files.get("NOTICE", "").startswith(notice)
    card = card_with("atlas", found)
    assert duty in card
    assert ("**Built with" in card) == ("llama" in license or "qwen" in license)
    assert provenance_of(tmp_path, license, TEXTS).license_files == TEXTS


def test_a_card_links_to_an_unlisted_licence(tmp_path: Path) -> None:
    assert not provenance_of(tmp_path, "", {}).conditions
    card = huggingface_hub.ModelCard(card_with("atlas", provenance_of(tmp_path, "own", TEXTS)))
    assert (card.data.license, card.data.license_link) == ("other", "LICENSE")


@pytest.mark.parametrize("name", ["directory", "file.gguf"])
def test_importing_an_export_finds_the_files(name: str, tmp_path: Path) -> None:
    model = write_model(tmp_path / "model")
    (tmp_path / "COPYING").write_text("of something else")
    path = exported(model, provenance_of(model, "mit", TEXTS), name)
    assert Provenance.of_checkpoint(path).license_files == TEXTS


def test_a_downloaded_gguf_file_has_its_repository_s_licence(tmp_path: Path) -> None:
    provenance_of(snapshot := hub_snapshot(tmp_path), "mit", TEXTS)
    found = Provenance.of_checkpoint(as_gguf(write_model(snapshot / "Q8" / "model")))
    assert (found.license, found.license_files) == ("mit", TEXTS)


def test_files_that_are_not_kept_are_named(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "COPYING").write_bytes(b"\xff\x00\x81")
    texts = {f"NOTICE-{number}": "" for number in range(9)}
    texts["LICENSE"] = "a" * (LICENSE_BYTES_MAX + 1)
    assert len(provenance_of(tmp_path, "mit", texts).license_files) == 8
    for name in ("COPYING", "LICENSE", "NOTICE-8"):
        assert f"{name} is not kept with the model" in caplog.text


def test_a_record_cannot_name_other_files() -> None:
    others = dict.fromkeys(["../LICENSE", "LICENSE-/a", "license.py", "config.json"], "")
    stored = Provenance(license_files=others | {"NOTICE": "\ud800"}).added_to(FILES)
    assert Provenance.of(stored).license_files == {"NOTICE": "?"}


@pytest.mark.parametrize("base", ["ann/tiny", "tiny"])
def test_earlier_exports_still_verify(base: str, tmp_path: Path) -> None:
    model = write_model(tmp_path / "model")
    provenance = Provenance(base, "other", "own", "LICENSE", TEXTS)
    old, fresh = exported(model, Provenance(), "old"), exported(model, provenance, "fresh")
    assert difference(old, fresh, "lm", {}) == ""
    (old / "LICENSE").write_text("No conditions.")
    assert difference(old, fresh, "lm", {}) == "LICENSE differs"

    values = provenance.gguf_values() | {"general.license.link": "LICENSE"}
    assert values != provenance.gguf_values()
    with mock.patch.object(Provenance, "gguf_values", return_value=values):
        old = exported(model, provenance, "old.gguf")
    assert difference(old, exported(model, provenance, "fresh.gguf"), "lm", {}) == ""


def test_a_publisher_may_add_only_a_missing_licence(tmp_path: Path) -> None:
    for name in ("given", "fresh"):
        (tmp_path / name).mkdir()
    (tmp_path / "given" / "LICENSE.md").write_text("Added.")
    compared = tmp_path / "given", tmp_path / "fresh", "lm"
    assert difference(*compared, FILES) == ""
    stored = Provenance(license_files=TEXTS).added_to(FILES)
    assert difference(*compared, stored) == "LICENSE.md does not belong to it"
