"""A chat template chosen at import is used, and an end token that cannot be learned is named."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from click.testing import CliRunner
from memory_client import InMemory
from memory_swarm import MemorySwarm
from model_families import saved
from record_samples import CHATML, user
from safetensors.numpy import load_file, save_file
from scripted_model import tokenizer_files

from p2pnet.cli.language.import_model import import_model
from p2pnet.errors import SpecError
from p2pnet.language.text.tokenizer import PretrainedTokenizer

pytestmark = pytest.mark.runs_on("virtual asyncio")


@pytest.fixture
def model(tmp_path: Path) -> Path:
    settings = {"vocab_size": 272, "num_hidden_layers": 1, "tie_word_embeddings": False}
    saved(path := tmp_path / "model", "llama", settings)
    for name, text in tokenizer_files().items():
        if name != "config.json":
            (path / name).write_text(text)
    return path


async def test_import_warns_of_an_end_that_cannot_be_learnt(
    model: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with MemorySwarm(tmp_path, "a") as swarm, InMemory(swarm, tmp_path) as client:
        await client.import_model(model, name="fine", chat_template=CHATML)
        assert "ends replies" not in caplog.text
        await client.import_model(model, name="a", chat_template=CHATML.replace("im_end", "stop"))
        assert "'<|stop|>', which is not a special token" in caplog.text

        [end] = PretrainedTokenizer(tokenizer_files()).encode_rendered("<|im_end|>")
        weights = load_file(model / "model.safetensors")
        weights["lm_head.weight"][end] = weights["lm_head.weight"][end - 1] * 1.01
        save_file(weights, model / "model.safetensors", {"format": "pt"})
        await client.import_model(model, name="cured", chat_template=CHATML, train=["lm_head"])
        assert "never trained" not in caplog.text
        await client.import_model(model, name="b", chat_template=CHATML)
        assert "'<|im_end|>', which this model was never trained on" in caplog.text
        assert "--train lm_head" in caplog.text


async def test_an_imported_adapter_has_its_own_template(model: Path, tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "a") as swarm, InMemory(swarm, tmp_path) as client:
        base = await client.import_model(model, name="lm", chat_template="base" + CHATML)
        await (await base.adapter(2)).export(folder := tmp_path / "adapter")

        async def prompt(name: str, template: str = "") -> str:
            adapter = await base.adapter(path=folder, name=name, chat_template=template)
            tokenizer = await adapter.tokenizer()
            assert isinstance(tokenizer, PretrainedTokenizer)
            return tokenizer.render([user("Hi")]).partition("<")[0]

        assert await prompt("a") == "base"
        (folder / "chat_template.jinja").unlink()
        settings = {"chat_template": "config" + CHATML}
        (folder / "tokenizer_config.json").write_text(json.dumps(settings))
        assert await prompt("b") == await prompt("b") == "config"
        (folder / "chat_template.jinja").write_text("file" + CHATML)
        assert await prompt("c") == "file"
        assert await prompt("d", "given" + CHATML) == "given"
        with pytest.raises(SpecError, match="the chat template cannot be used"):
            await prompt("e", "{% for")


@pytest.mark.parametrize("option", ["--context=8", "--weights=int8", "--train=norm"])
def test_options_that_an_adapter_cannot_follow_are_named(option: str, tmp_path: Path) -> None:
    arguments = ["saved", "--name=a", "--base-model=lm", option, f"--data-dir={tmp_path}"]
    assert "no effect with --base-model" in CliRunner().invoke(import_model, arguments).stderr
