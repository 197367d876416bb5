"""Downloads from the Hub: an unsupported model is refused before its weights are fetched."""

from __future__ import annotations

import json
import queue
import shutil
import threading
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import huggingface_hub
import pytest
from huggingface_hub.utils import filter_repo_objects
from mock_hub import MockHub
from mock_hub import mock_hub as mock_hub
from model_families import MODELS, saved
from scripted_model import config, tokenizer_files
from test_gguf import trained, written

from p2pnet.base import waits
from p2pnet.errors import SpecError, UsageError
from p2pnet.features.language.checkpoints import hub

INDEX = {"weight_map": {"a": "model-1-of-2.safetensors", "b": "model-2-of-2.safetensors"}}
CHECKPOINT = {
    **tokenizer_files(),
    "config.json": json.dumps(config()),
    "model.safetensors": "",
    "onnx/config.json": "",
    "README.md": "",
}
Get = Callable[[dict[str, str], str], tuple[Path, list[str]]]


@pytest.fixture
def get(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Get:
    """Downloads from a mock repository with these files; also returns the files fetched."""
    there, here = tmp_path / "there", tmp_path / "here"

    def snapshot_download(
        repo: str, allow_patterns: Sequence[str], ignore_patterns: Any = None, **_: Any
    ) -> str:
        found = [file.relative_to(there).as_posix() for file in there.rglob("*") if file.is_file()]
        wanted = filter_repo_objects(
            found, allow_patterns=list(allow_patterns), ignore_patterns=ignore_patterns
        )
        for name in wanted:
            hf_hub_download(repo, name)
        return str(here)

    def hf_hub_download(repo: str, name: str, **_: Any) -> str:
        (here / name).parent.mkdir(parents=True, exist_ok=True)
        return str(shutil.copy(there / name, here / name))

    def list_repo_files(repo: str, **_: Any) -> list[str]:
        return [file.relative_to(there).as_posix() for file in there.rglob("*") if file.is_file()]

    def download(files: dict[str, str], name: str) -> tuple[Path, list[str]]:
        for file, text in files.items():
            (there / file).parent.mkdir(parents=True, exist_ok=True)
            (there / file).write_text(text)
        path = hub.download(name)
        return path, sorted(
            file.relative_to(here).as_posix() for file in here.rglob("*") if file.is_file()
        )

    here.mkdir()
    for function in (snapshot_download, hf_hub_download, list_repo_files):
        monkeypatch.setattr(huggingface_hub, function.__name__, function)
    return download


def test_only_the_models_own_weights_are_downloaded(get: Get) -> None:
    path, came = get(CHECKPOINT | {"consolidated.safetensors": ""}, "owner/name")
    assert path.name == "here"
    assert came == sorted([*tokenizer_files(), "config.json", "model.safetensors"])


def test_progress_is_reported_with_the_arguments_of_huggingface_hub_1_1() -> None:
    progress: list[tuple[int, int]] = []
    bar = hub._progress_class(lambda *both: progress.append(both))
    with bar(unit="B", total=9, disable=True, name="huggingface_hub.http_get") as shown:
        shown.update(4)
    assert progress == [(4, 9)]


def test_a_long_download_is_reported_without_a_terminal(
    get: Get, monkeypatch: pytest.MonkeyPatch
) -> None:
    said: queue.Queue[str] = queue.Queue()
    fetch = huggingface_hub.snapshot_download

    def slowly(repo: str, tqdm_class: Any = None, **options: Any) -> Any:
        if tqdm_class is not None:
            tqdm_class(unit="B", total=3 << 20).update(1 << 20)
            expected = "waiting for the download of owner/name: 1.0 MiB of 3.0 MiB"
            while said.get(timeout=30) != expected:
                pass
            reported.append(repo)
        return fetch(repo, **options)

    reported: list[str] = []
    monkeypatch.setattr(huggingface_hub, "snapshot_download", slowly)
    monkeypatch.setattr(hub, "waiting", partial(waits.waiting, say=said.put))
    monkeypatch.setattr(waits, "REPORT_AFTER_S", 0.01)
    get(CHECKPOINT, "owner/name")
    assert reported == ["owner/name"]


def test_adapter_is_downloaded_without_a_model(get: Get) -> None:
    files = {"adapter_config.json": "{}", "adapter_model.safetensors": "", "optimizer.pt": ""}
    _, came = get(files, "owner/name")
    assert came == ["adapter_config.json", "adapter_model.safetensors"]


def test_sharded_weights_are_downloaded(get: Get) -> None:
    parts = dict.fromkeys(INDEX["weight_map"].values(), "")
    index = {"model.safetensors.index.json": json.dumps(INDEX)}
    _, came = get(CHECKPOINT | parts | index, "owner/name")
    assert {name for name in came if name.endswith(".safetensors")} == set(parts)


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
    get: Get, changes: dict[str, str], message: str, tmp_path: Path
) -> None:
    with pytest.raises(SpecError, match=message):
        get(CHECKPOINT | changes, "owner/name")
    assert not list(tmp_path.glob("here/*.safetensors"))


def test_gguf_repository_needs_a_file_name(get: Get) -> None:
    parts = {f"Q8/model-0000{part}-of-00002.gguf": "" for part in (1, 2)}
    with pytest.raises(UsageError, match=r"3 GGUF files.* such as owner/name/model.Q4_K_M.gguf"):
        get({"model.Q4_K_M.gguf": "", **parts}, "owner/name")


@pytest.fixture
def served(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Also serves the files of `get` on loopback, for reading headers."""
    there = tmp_path / "there"
    there.mkdir()
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_OFFLINE", False)
    handler = partial(SimpleHTTPRequestHandler, directory=str(there))
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        url = f"http://127.0.0.1:{server.server_port}"
        monkeypatch.setattr(huggingface_hub, "hf_hub_url", lambda _, file, **__: f"{url}/{file}")
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield
        server.shutdown()
        thread.join()


@pytest.mark.usefixtures("served")
def test_a_gguf_file_is_checked_by_its_header_first(get: Get, tmp_path: Path) -> None:
    model, there = saved(tmp_path / "in", *MODELS["llama"]), tmp_path / "there"
    for changes, message in (
        ({"architecture": "mamba"}, "architecture 'mamba'"),
        ({"model_type": "rwkv"}, "the tokenizer of this GGUF file"),
        ({"metadata": {"logit_scale": 2.0}}, "logit_scale"),
    ):
        written(there / "other.gguf", model, trained(), **changes)
        with pytest.raises(SpecError, match=message):
            get({}, "owner/name/other.gguf")
        assert not list((tmp_path / "here").iterdir())
    written(there / "model.gguf", model, trained(), parts=20)
    path, came = get({}, "owner/name/model-00002-of-00002.gguf")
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
