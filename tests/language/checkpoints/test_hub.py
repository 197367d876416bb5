"""Downloads from the Hub: an unsupported model is refused before its weights are fetched."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import huggingface_hub
import pytest
from gguf_models import cached, trained, written
from mock_hub import MockHub
from mock_hub import mock_hub as mock_hub
from model_families import MODELS, saved
from scripted_model import config, tokenizer_files

from p2pnet.errors import SpecError, UsageError
from p2pnet.language.checkpoints import hub

INDEX = {"weight_map": {"a": "model-1-of-2.safetensors", "b": "model-2-of-2.safetensors"}}
CHECKPOINT = {
    **tokenizer_files(),
    "config.json": json.dumps(config()),
    "model.safetensors": "",
    "onnx/config.json": "",
    "README.md": "",
}
Get = Callable[[dict[str, Any], str], tuple[Path, list[str]]]


@pytest.fixture
def get(mock_hub: MockHub) -> Get:
    """Downloads from a mock repository with these files; also returns the files fetched."""

    def download(files: dict[str, Any], name: str) -> tuple[Path, list[str]]:
        mock_hub.push("owner/name", files)
        return hub.download(name), cached()

    return download


def test_only_the_models_own_weights_are_downloaded(get: Get) -> None:
    path, came = get(CHECKPOINT | {"consolidated.safetensors": ""}, "owner/name")
    assert (path / "config.json").read_text() == CHECKPOINT["config.json"]
    assert came == sorted([*tokenizer_files(), "config.json", "model.safetensors", "README.md"])


def test_the_licence_is_downloaded(get: Get) -> None:
    texts = dict.fromkeys(["LICENSE.txt", "Notice", "USE_POLICY.md"], "text")
    _, came = get(CHECKPOINT | texts | {"license.py": ""}, "owner/name")
    assert {*came} - {*CHECKPOINT} == {*texts}


def test_the_cache_is_shared_with_other_programs_also_offline(
    mock_hub: MockHub, monkeypatch: pytest.MonkeyPatch
) -> None:
    mock_hub.push("ann/ours", CHECKPOINT)
    mock_hub.push("ann/theirs", CHECKPOINT)
    ours = hub.download("ann/ours")
    theirs = [huggingface_hub.hf_hub_download("ann/theirs", name) for name in CHECKPOINT]
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_OFFLINE", True)
    assert hub.download("ann/ours") == ours
    assert hub.download("ann/theirs").samefile(Path(theirs[0]).parent)
    assert ours.samefile(Path(huggingface_hub.hf_hub_download("ann/ours", "config.json")).parent)
    assert not huggingface_hub.scan_cache_dir(huggingface_hub.constants.HF_HUB_CACHE).warnings
    with pytest.raises(UsageError, match="could not be downloaded"):
        hub.download("ann/other")


def test_adapter_is_downloaded_without_a_model(get: Get) -> None:
    files = {"adapter_config.json": "{}", "adapter_model.safetensors": "", "optimizer.pt": ""}
    _, came = get(files, "owner/name")
    assert came == ["adapter_config.json", "adapter_model.safetensors"]


def test_an_adapter_beside_a_model_is_refused_early_and_downloaded_alone(mock_hub: MockHub) -> None:
    adapter = {"adapter_config.json": "{}", "adapter_model.safetensors": ""}
    mock_hub.push("owner/name", CHECKPOINT | adapter)
    with pytest.raises(SpecError, match="both a model and an adapter"):
        hub.preview("owner/name")
    assert hub.preview("owner/name", ["adapter_config.json"]) is not None
    hub.download("owner/name", adapter=True)
    assert [name for name in cached() if "safetensors" in name] == ["adapter_model.safetensors"]


def test_sharded_weights_are_downloaded(get: Get) -> None:
    parts = dict.fromkeys(INDEX["weight_map"].values(), "")
    files = CHECKPOINT | parts | {"model.safetensors.index.json": json.dumps(INDEX)}
    files["other.safetensors"] = files.pop("model.safetensors")
    _, came = get(files, "owner/name")
    assert {name for name in came if name.endswith(".safetensors")} == set(parts)


def test_an_index_of_deleted_shards_is_ignored(get: Get) -> None:
    _, came = get(CHECKPOINT | {"model.safetensors.index.json": json.dumps(INDEX)}, "owner/name")
    assert "model.safetensors" in came


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"config.json": json.dumps(config(model_type="mamba"))}, "model type 'mamba'"),
        ({"1_Pooling/config.json": '{"pooling_mode": "max"}'}, "the pooling max"),
        ({"modules.json": '[{"type": "sentence_transformers.models.Dense"}]'}, "the type Dense"),
        ({"chat_template.jinja": "{% for"}, "the chat template cannot be used"),
        (
            {
                "config_sentence_transformers.json": json.dumps(
                    {"prompts": {"query": "Find: "}, "default_prompt_name": "query"}
                )
            },
            "set default_prompt_name",
        ),
    ],
)
def test_unsupported_model_is_refused_before_its_weights_are_downloaded(
    get: Get, changes: dict[str, str], message: str
) -> None:
    with pytest.raises(SpecError, match=message):
        get(CHECKPOINT | changes, "owner/name")
    assert "model.safetensors" not in cached()


def test_gguf_repository_needs_a_file_name(get: Get) -> None:
    parts = {f"Q8/model-0000{part}-of-00002.gguf": "" for part in (1, 2)}
    with pytest.raises(UsageError, match=r"3 GGUF files.* such as owner/name/model.Q4_K_M.gguf"):
        get({"model.Q4_K_M.gguf": "", **parts}, "owner/name")


def test_a_gguf_file_is_checked_by_its_header_first(get: Get, tmp_path: Path) -> None:
    model, there = saved(tmp_path / "in", *MODELS["llama"]), tmp_path / "there"
    there.mkdir()

    def files() -> dict[str, bytes]:
        return {path.name: path.read_bytes() for path in there.iterdir()}

    for changes, message in (
        ({"architecture": "mamba"}, "architecture 'mamba'"),
        ({"model_type": "rwkv"}, "the tokenizer of this GGUF file"),
        ({"metadata": {"logit_scale": 2.0}}, "logit_scale"),
    ):
        written(there / "other.gguf", model, trained(), **changes)
        with pytest.raises(SpecError, match=message):
            get(files(), "owner/name/other.gguf")
        assert not cached()
    written(there / "model.gguf", model, trained(), parts=20)
    path, came = get(files(), "owner/name/model-00002-of-00002.gguf")
    assert path.name == "model-00001-of-00002.gguf"
    assert came == [path.name, "model-00002-of-00002.gguf"]


def test_repository_without_safetensors_is_refused(get: Get) -> None:
    files = {name: text for name, text in CHECKPOINT.items() if name != "model.safetensors"}
    with pytest.raises(UsageError, match=r"no weights as \*.safetensors"):
        get(files | {"pytorch_model.bin": ""}, "owner/name")


def test_a_models_download_names_a_denial_and_waits_for_a_rate_limit(mock_hub: MockHub) -> None:
    mock_hub.push("ann/model", {"config.json": "{}"})
    mock_hub.file_refusal = 403, {"X-Error-Message": "Enable access in your token settings"}, b""
    with pytest.raises(UsageError, match=r"\(403 Enable access in your token settings\): give"):
        hub.download_text_files("ann/model")
    mock_hub.push("ann/busy", {"config.json": "{}"})
    mock_hub.file_refusal, mock_hub.refusals = None, [(429, {"Retry-After": "0"}, b"")]
    assert (hub.download_text_files("ann/busy") / "config.json").exists()
