"""Exported GGUF files compute what the network does: imported again, and in llama.cpp."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from pathlib import Path
from typing import Any
from unittest import mock
from urllib.request import ProxyHandler, build_opener

import gguf
import numpy as np
import pytest
import torch
from click.testing import CliRunner
from export_cases import FAMILIES, SIZES, as_gguf, checkpoint, printable
from exports import export
from model_families import ENCODERS, MODELS, TOKENS, outputs, runner
from scale import first
from tokenizer_files import KINDS, LLAMA_3, TEMPLATE, TEXT, files, gemma3_tokenizer
from tokenizers import AddedToken, Regex, Tokenizer, normalizers, pre_tokenizers

from p2pnet.cli import cli
from p2pnet.errors import UsageError
from p2pnet.language.checkpoints.checkpoint import open_checkpoint
from p2pnet.language.checkpoints.gguf_tokens import PRE_TOKENIZERS
from p2pnet.language.export.gguf_vocabulary import vocabulary_of
from p2pnet.language.import_export import States, network_of
from p2pnet.language.text.tokenizer import PretrainedTokenizer

needs_llama_cpp = pytest.mark.skipif(
    not shutil.which("llama-server"), reason="llama.cpp is not installed"
)
TEXTS = (
    TEXT, "x 1234567 and 3.14159", "two  spaces,\ttab\n\n\nlines \r\n end ", "I'LL say: DON'T",
    "नमस्ते Привет é 👩‍👩‍👧",
)  # fmt: skip


def run(*command: object) -> str:
    done = subprocess.run(list(map(str, command)), capture_output=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr.decode(errors="replace")[-2000:]
    return done.stdout.decode(errors="replace")


def test_data_preview_shows_the_same_for_the_file(tmp_path: Path) -> None:
    model, data = checkpoint(tmp_path / "model", *FAMILIES["llama 3"]), tmp_path / "a.jsonl"
    data.write_text('{"instruction": "Q", "output": "fox"}')
    ours, theirs = (
        CliRunner().invoke(cli, ["data", "preview", str(path), str(data)]).output
        for path in (as_gguf(model), model)
    )
    assert "learns | fox" in ours
    assert ours == theirs


@pytest.mark.parametrize("name", first(FAMILIES))
@pytest.mark.ci_cases("llama", "qwen3.5, a mixture", "gpt-oss", "gemma4 E2B", "longrope", "yarn")
def test_importing_the_file_gives_the_same_model(name: str, tmp_path: Path) -> None:
    model = checkpoint(tmp_path / "model", *FAMILIES[name])
    path = as_gguf(model)
    np.testing.assert_allclose(
        outputs(runner(path), TOKENS), outputs(runner(model), TOKENS), atol=1e-4
    )
    ours, theirs = (PretrainedTokenizer(open_checkpoint(each).files) for each in (path, model))
    messages = [{"role": "user", "content": TEXT}]
    assert ours.converse(messages) == theirs.converse(messages)
    assert ours.ends >= theirs.ends - {50256}  # GPT-2's default is outside this vocabulary


@pytest.mark.more
@needs_llama_cpp
@pytest.mark.parametrize("name", FAMILIES)
def test_llama_cpp_writes_the_same_tokens(name: str, tmp_path: Path) -> None:
    model = checkpoint(tmp_path / "model", *FAMILIES[name])
    path, prompt = as_gguf(model), "The quick brown fox"
    tokenizer = PretrainedTokenizer(open_checkpoint(model).files)
    lm, tokens, logprobs = runner(model, context=48), tokenizer.encode(prompt), []
    banned = [id for id in range(SIZES["vocab_size"]) if not printable(tokenizer, id)]
    for _ in range(20):
        logits = torch.tensor(outputs(lm, torch.tensor([tokens]))[0, -1])
        logprobs.append(logits.log_softmax(-1))
        logits[banned] = -np.inf
        tokens.append(int(logits.argmax()))
    reply = complete(path, prompt=prompt, n_predict=20, logit_bias=[[id, False] for id in banned])
    assert reply["tokens"] == tokens[-20:]
    theirs = [token["logprob"] for token in reply["completion_probabilities"]]
    ours = [row[token] for row, token in zip(logprobs, tokens[-20:], strict=True)]
    np.testing.assert_allclose(theirs, ours, atol=0.02)  # its GELU is a table in float16


def complete(path: Path, **request: Any) -> Any:
    """llama.cpp's greedy completion, computed in float32."""
    flags = (
        "--host 127.0.0.1 --port 0 -c 48 -np 1 --fit off -t 1 --no-warmup -fa off -ctk f32 -ctv f32"
    )
    command = ["llama-server", "-m", str(path), "--no-jinja", "--chat-template", "chatml"]
    request |= {"temperature": 0, "return_tokens": True, "n_probs": 1}
    with subprocess.Popen(
        [*command, *flags.split()], stdout=subprocess.PIPE, stderr=subprocess.STDOUT
    ) as server:
        try:
            log = ""
            while not (url := re.search(r"listening on (http://127\.0\.0\.1:\d+)\s", log)):
                line = server.stdout.readline() if server.stdout else b""
                assert line, log[-2000:]
                log += line.decode(errors="replace")
            body, opener = json.dumps(request).encode(), build_opener(ProxyHandler({}))
            with opener.open(f"{url[1]}/completion", body, timeout=120) as reply:
                return json.load(reply)
        finally:
            server.kill()


def with_pre_tokenizer(name: str) -> Tokenizer:
    tokenizer = KINDS["Llama 3" if PRE_TOKENIZERS[name].whole else "GPT-2"]()
    tokenizer.pre_tokenizer = PRE_TOKENIZERS[name].build()
    return tokenizer


NAMES = ("gpt-2", "smollm", "llama-bpe", "smaug-bpe", "qwen2", "tekken", "qwen35", "gpt-4o")


@pytest.mark.parametrize("name", NAMES)
def test_each_pre_tokenizer_is_recognized(name: str) -> None:
    found = vocabulary_of(files(with_pre_tokenizer(name)), "llama", 384)
    assert (found["tokenizer.ggml.pre"], found["tokenizer.chat_template"]) == (name, TEMPLATE)


def phi3_tokenizer() -> Tokenizer:
    tokenizer = KINDS["Llama 2"]()
    tokenizer.add_special_tokens([AddedToken("<|user|>", rstrip=True), "<|endoftext|>"])
    return tokenizer


def entries(tokenizer: Tokenizer, architecture: str) -> dict[str, str]:
    """Each token's type in the file."""
    found = vocabulary_of(files(tokenizer), architecture, 384)
    types = (gguf.TokenType(type).name for type in found["tokenizer.ggml.token_type"])
    return dict(zip(found["tokenizer.ggml.tokens"], types, strict=True))


def test_added_tokens_print_spaces() -> None:
    found = entries(gemma3_tokenizer(), "gemma3")
    assert (found["\u2581" * 4], found["<a b>"]) == ("NORMAL", "USER_DEFINED")


def test_gemma4_s_delimiters_are_visible() -> None:
    tokenizer = gemma3_tokenizer()
    tokenizer.add_special_tokens(["<|tool_call>", "<|turn>"])
    found = entries(tokenizer, "gemma4")
    assert (found["<|tool_call>"], found["<|turn>"]) == ("USER_DEFINED", "CONTROL")


def test_normalized_special_tokens_keep_their_text() -> None:
    tokenizer = KINDS["Llama 2"]()
    tokenizer.add_special_tokens([AddedToken("<new>", normalized=True)])
    assert entries(tokenizer, "llama")["<new>"] == "CONTROL"


@pytest.mark.parametrize(
    ("is_phi3", "name", "wanted"),
    [
        (True, "tuned", "tuned (Phi-3)"),
        (True, "my-phi3", "my-phi3"),
        (False, "tuned", "tuned"),
        (False, "delphi-3", "delphi 3"),
    ],
)
def test_the_name_says_phi3_only_for_its_tokenizer(is_phi3: bool, name: str, wanted: str) -> None:
    tokenizer = phi3_tokenizer() if is_phi3 else KINDS["Llama 2"]()
    assert vocabulary_of(files(tokenizer), "phi3", 384, name)["general.name"] == wanted


def test_the_file_has_sampling_defaults_and_all_end_tokens(tmp_path: Path) -> None:
    model = checkpoint(tmp_path / "model", *FAMILIES["llama"])
    given = {"temperature": 1, "top_k": 20, "repetition_penalty": 1.1, "eos_token_id": [0, 2, 3]}
    given |= {"min_p": 0.5, "suppress_tokens": [7, 9]}
    (model / "generation_config.json").write_text(json.dumps(given))
    fields = gguf.GGUFReader(file := as_gguf(model)).fields
    sampling = {key: repr(fields[key].contents())[:3] for key in fields if "sampling" in key}
    assert sampling == {
        "general.sampling.temp": "1.0",
        "general.sampling.top_k": "20",
        "general.sampling.min_p": "0.5",
        "general.sampling.penalty_repeat": "1.1",
    }
    assert fields["tokenizer.ggml.eot_token_id"].contents() == 5  # the template's </a>
    assert fields["tokenizer.ggml.eos_token_ids"].contents() == [5, 0, 2, 3]
    again = PretrainedTokenizer(open_checkpoint(file).files)
    assert again.advice == {"temperature": 1, "top_k": 20, "min_p": 0.5, "repetition": 1.1}
    assert again.suppressed == (7, 9)
    assert again.ends == {0, 2, 3, 5}


@pytest.mark.more
@needs_llama_cpp
@pytest.mark.parametrize("name", [*NAMES, "Llama 2", "gemma3", "gemma4 26B", "phi3"])
def test_llama_cpp_tokenizes_like_the_original(name: str, tmp_path: Path) -> None:
    others = KINDS | {"gemma3": gemma3_tokenizer, "phi3": phi3_tokenizer}
    given = with_pre_tokenizer(name) if name in NAMES else others.get(name, lambda: None)()
    model = checkpoint(tmp_path / "model", *FAMILIES.get(name, FAMILIES["llama"]), given)
    text = "<u>".join(TEXTS) + "</a><|user|>\n      7"
    if name == "gemma4 26B":  # unlike this tiny tokenizer, Gemma's has no word with a line break
        text = text.replace("!\n", ".\n")
    (tmp_path / "text").write_bytes(text.encode())
    ids = run("llama-tokenize", "-m", as_gguf(model), "-f", tmp_path / "text", "--ids")
    assert json.loads(ids) == Tokenizer.from_file(str(model / "tokenizer.json")).encode(text).ids


@pytest.mark.parametrize(
    ("weights", "type"), [("bfloat16", "BF16"), ("int8", "Q8_0"), ("int4", "Q4_1")]
)
@pytest.mark.parametrize(
    "name", first(["qwen3.5", "llama", "phi3", "gemma4 E2B", "gpt-oss", "gpt2"])
)
@pytest.mark.ci_cases(
    "qwen3.5-bfloat16-BF16",
    "llama-int4-Q4_1",
    "phi3-int8-Q8_0",
    "gemma4 E2B-int4-Q4_1",
    "gpt-oss-int8-Q8_0",
    "gpt2-int4-Q4_1",
    "qwen3.5-int8-Q8_0",
)
@pytest.mark.medium
def test_quantized_weights_keep_their_values(
    name: str, weights: str, type: str, tmp_path: Path
) -> None:
    """Also in a second export, of the network that was imported from the file."""
    model = checkpoint(tmp_path / "model", *FAMILIES[name])
    path = as_gguf(model, imported_as=weights)
    assert type in {tensor.tensor_type.name for tensor in gguf.GGUFReader(path).tensors}
    wanted = outputs(runner(model, weights), TOKENS)
    tolerance = 0.05 if weights == "int8" else 1e-4  # Q8_0 has its scales in float16
    for each in (path, as_gguf(path, imported_as=weights)):
        np.testing.assert_allclose(outputs(runner(each, weights), TOKENS), wanted, atol=tolerance)


def test_sensitive_matrices_of_a_mixed_model_keep_their_bits(tmp_path: Path) -> None:
    found = open_checkpoint(checkpoint(tmp_path / "model", *FAMILIES["llama"]))
    found.weights = "int4"  # like a Q4_K_M file
    graph, plan = network_of(found, "lm")
    with mock.patch.object(found, "kept_as", lambda name, kind: "int8" if "v_" in name else kind):
        export(tmp_path / "lm.gguf", graph, States(graph, found, plan), found.files)
    types = {
        each.name: each.tensor_type.name for each in gguf.GGUFReader(tmp_path / "lm.gguf").tensors
    }
    assert (types["blk.0.attn_k.weight"], types["blk.0.attn_v.weight"]) == ("Q4_1", "Q8_0")


@pytest.mark.parametrize(
    ("kind", "settings", "cause"),
    [
        (*ENCODERS["bert"], "a model of the type bert"),
        (*MODELS["smollm3"], "unusual rope in layers.1.self_attn"),
        (*MODELS["qwen3, a mixture"], "this qwen3_moe model"),
        (*MODELS["gemma4 E2B"], "unusual num_kv_shared_layers"),
        ("llama", {"hidden_act": "gelu"}, "unusual activation in layers.0.mlp"),
    ],
)
def test_models_that_llama_cpp_would_compute_differently_are_refused(
    kind: str, settings: dict[str, Any], cause: str, tmp_path: Path
) -> None:
    model = checkpoint(tmp_path / "model", kind, settings | SIZES)
    with pytest.raises(UsageError, match=f"{cause}.* --merge.*convert_hf_to_gguf"):
        as_gguf(model)
    assert list(tmp_path.iterdir()) == [model]


def test_tokenizers_that_llama_cpp_lacks_are_refused() -> None:
    lowercase, pairs = KINDS["GPT-2"](), KINDS["Llama 3"]()
    lowercase.normalizer = normalizers.Lowercase()
    pairs.pre_tokenizer[0] = pre_tokenizers.Split(Regex(LLAMA_3.replace("1,3", "1,2")), "isolated")
    for tokenizer in (lowercase, pairs):
        with pytest.raises(UsageError, match=r"tokenizer.* cannot be written as GGUF"):
            vocabulary_of(files(tokenizer), "llama", 384)
