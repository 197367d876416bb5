"""GGUF files, written as llama.cpp's converter writes them."""

import io
import json
from pathlib import Path
from typing import Any

import gguf
import gguf_files
import numpy as np
import pytest
import torch
from exports import export
from gguf import GGMLQuantizationType as Type
from gguf_models import TEXT, trained, written
from model_families import ENCODERS, LONGROPE, MODELS, TOKENS, outputs, runner, saved
from scale import first
from tokenizer_files import KINDS, WORDS, files
from tokenizer_files import TEXT as LONG
from tokenizers import Tokenizer, models, normalizers, pre_tokenizers, trainers

from p2pnet.compute import quantization
from p2pnet.compute.quantization import plain
from p2pnet.compute.state import decode_state
from p2pnet.errors import SpecError, UsageError
from p2pnet.language.checkpoints.checkpoint import open_checkpoint
from p2pnet.language.checkpoints.gguf_config import llama3_scaling
from p2pnet.language.checkpoints.gguf_header import read_header
from p2pnet.language.checkpoints.gguf_tokens import tokenizer_files
from p2pnet.language.import_export import States, network_of
from p2pnet.language.models.architecture import Source
from p2pnet.language.text.tokenizer import PretrainedTokenizer

ROPE = {"rope_type": "default", "rope_theta": 10_000.0}
# Settings without a GGUF key have the values of the published models.
FAMILIES = {
    **{
        name: MODELS[name]
        for name in MODELS
        if name.startswith(("llama,", "yarn", "qwen3", "gpt", "phi3", "gemma4"))
    },
    "qwen3, a mixture": ("qwen3_moe", MODELS["qwen3, a mixture"][1] | {"mlp_only_layers": []}),
    "gemma3": (
        "gemma3_text",
        {
            "head_dim": 12, "query_pre_attn_scalar": 12, "sliding_window": 5,
            "num_hidden_layers": 7, "rope_scaling": {"rope_type": "linear", "factor": 8.0},
        },
    ),
    **{name: MODELS[name] for name in ("ministral3", "granite 3", "lfm2")},
    "longrope": ("phi3", LONGROPE),
    "bert": ("bert", {}),
    "roberta": ENCODERS["roberta"],
}  # fmt: skip


@pytest.mark.parametrize("kind", ["llama", "smollm3"])
@pytest.mark.more
def test_logits_and_tokens_match_the_model(kind: str, tmp_path: Path) -> None:
    tokenizer = trained()
    settings = {"tie_word_embeddings": True, "num_hidden_layers": 4, "rope_parameters": ROPE}
    size = tokenizer.get_vocab_size()
    model = saved(tmp_path / "in", kind, {**settings, "vocab_size": size})
    path = tmp_path / "model.gguf"
    written(path, model, tokenizer, architecture=kind)
    with torch.no_grad():
        wanted = model(TOKENS).logits.numpy()
    np.testing.assert_allclose(outputs(runner(path), TOKENS), wanted, atol=1e-4)

    published = PretrainedTokenizer(open_checkpoint(path).files)
    assert published.encode(TEXT) == tokenizer.encode(TEXT).ids
    asked = published.converse([{"role": "user", "content": "Ja?"}])
    message = "<s>user\nJa?</s><s>assistant"  # jinja drops the last line break
    assert asked == tokenizer.encode(message).ids
    assert published.ends == {1}


def computed(model: Any) -> Any:
    with torch.no_grad():
        return model(TOKENS)[0].numpy()


@pytest.mark.parametrize("name", first(FAMILIES))
@pytest.mark.medium
def test_each_family_is_read_and_exported(name: str, tmp_path: Path) -> None:
    from transformers import AutoModel

    model, path = saved(tmp_path / "in", *FAMILIES[name]), tmp_path / "model.gguf"
    written(path, model, trained())
    np.testing.assert_allclose(outputs(runner(path), TOKENS), computed(model), atol=1e-4)

    checkpoint = open_checkpoint(path)
    graph, plan = network_of(checkpoint, "lm")
    export(tmp_path / "out", graph, States(graph, checkpoint, plan), checkpoint.files)
    again = (AutoModel if name in ENCODERS else type(model)).from_pretrained(tmp_path / "out")
    np.testing.assert_allclose(computed(again), computed(model), atol=1e-4)


@pytest.mark.parametrize(
    ("name", "more"),
    [
        ("phi3", {"intermediate_size": 64}),  # rows of one tensor
        ("gemma4 E2B", {}),  # columns
        ("gemma4 26B", {"moe_intermediate_size": 32}),  # experts
        ("qwen3.5", {"linear_value_head_dim": 32}),  # rows and columns in another order
    ],
)
@pytest.mark.more
def test_slices_of_four_bit_tensors_are_not_requantized(
    name: str, more: dict[str, Any], tmp_path: Path
) -> None:
    kind, settings = FAMILIES[name]
    path = tmp_path / "model.gguf"
    written(path, saved(tmp_path / "in", kind, settings | more), trained(), quantised=Type.Q4_0)
    checkpoint = open_checkpoint(path)
    packed, whole = (
        States(graph, checkpoint, plan)
        for graph, plan in (
            network_of(checkpoint, "lm", weights=weights) for weights in ("", "float32")
        )
    )
    compared = 0
    for vnode, state in packed.items():
        tensors, wanted = decode_state(state)[0], decode_state(whole[vnode])[0]
        for param in (key.removesuffix(":int4") for key in tensors if key.endswith(":int4")):
            np.testing.assert_array_equal(plain(tensors)[param], wanted[param])
            compared += 1
    assert compared > 15


def test_experts_in_mxfp4_become_bfloat16(tmp_path: Path) -> None:
    kind, settings = FAMILIES["gpt-oss"]
    model = saved(tmp_path / "in", kind, settings | {"intermediate_size": 32})
    written(tmp_path / "model.gguf", model, trained(), quantised=Type.MXFP4)
    checkpoint = open_checkpoint(tmp_path / "model.gguf")
    assert checkpoint.weights == "bfloat16"
    down = dict(gguf_files.tensors(model, "gpt-oss"))["blk.1.ffn_down_exps.weight"][2]
    wanted = gguf.dequantize(gguf.quantize(down, Type.MXFP4), Type.MXFP4)
    np.testing.assert_array_equal(checkpoint.read("blk.1.ffn_down_exps.weight", 2), wanted)


def test_only_multi_token_prediction_layers_are_ignored(tmp_path: Path) -> None:
    model, path = saved(tmp_path / "in", *FAMILIES["qwen3.5"]), tmp_path / "model.gguf"
    more = {"blk.3.nextn.enorm.weight": np.ones(32, np.float32)}
    written(
        path, model, trained(), tensors=more, metadata={"nextn_predict_layers": 1, "block_count": 4}
    )
    np.testing.assert_allclose(outputs(runner(path), TOKENS), computed(model), atol=1e-4)
    written(path, model, trained(), tensors=more)
    with pytest.raises(SpecError, match=r"has blk\.3\.nextn"):
        runner(path)
    written(path, model, trained(), tensors={"rope_freqs.weight": np.ones(2, np.float32)})
    with pytest.raises(SpecError, match="has rope_freqs"):
        runner(path)


def test_embedding_model_declares_its_pooling(tmp_path: Path) -> None:
    tokenizer = trained()
    settings = MODELS["llama"][1] | {"vocab_size": tokenizer.get_vocab_size()}
    model = saved(tmp_path / "in", "llama", settings)
    for embeds, pooling, end in ((False, "mean", []), (True, "last", [1])):
        written(tmp_path / "model.gguf", model, tokenizer, embeds=embeds)
        published = PretrainedTokenizer(open_checkpoint(tmp_path / "model.gguf").files)
        assert published.pooling == pooling
        assert published.encode(TEXT) == [*tokenizer.encode(TEXT).ids, *end]


@pytest.mark.parametrize("kind", [Type.Q4_0, Type.Q4_1])
def test_four_bit_weights_are_not_requantized(kind: Type, tmp_path: Path) -> None:
    tokenizer = trained()
    settings = MODELS["llama"][1] | {"vocab_size": tokenizer.get_vocab_size()}
    model = saved(tmp_path / "in", "llama", settings)
    path = tmp_path / "model.gguf"
    written(path, model, tokenizer, quantised=kind)
    checkpoint = open_checkpoint(path)
    assert checkpoint.weights == "int4"
    for name in ("attn_q", "attn_v", "ffn_up"):
        tensor = f"blk.1.{name}.weight"
        packed = checkpoint.read_quantized(Source(tensor), "int4")
        assert packed is not None
        np.testing.assert_allclose(
            quantization.dequantize(packed), checkpoint.read(tensor), atol=1e-6
        )


def test_mixed_precision_is_preserved(tmp_path: Path) -> None:
    tokenizer = trained()
    size = {"hidden_size": 256, "intermediate_size": 256, "num_hidden_layers": 1}
    model = saved(
        tmp_path / "in", "llama", {"vocab_size": 304, "tie_word_embeddings": True, **size}
    )
    path = tmp_path / "model.gguf"
    written(path, model, tokenizer, quantised=Type.Q4_K)
    checkpoint = open_checkpoint(path)
    graph, plan = network_of(checkpoint, "lm")
    assert graph.weights == "int4"
    states = States(graph, checkpoint, plan)
    for vnode, name, kind, exact in (
        ("self_attn", "q_proj", "int4", 1e-3), ("self_attn", "v_proj", "int8", 4e-3),
        ("mlp", "down_proj", "int8", 4e-3), ("mlp", "up_proj", "int4", 1e-3),
    ):  # fmt: skip
        tensors = decode_state(states[f"layers.0.{vnode}"])[0]
        assert f"param.{name}.weight:{kind}" in tensors
        param = f"layers.0.{vnode}.{name}.weight"
        wanted = checkpoint.read(checkpoint.locate(param, plan.sources[param]).tensor)
        error = np.abs(plain(tensors)[f"param.{name}.weight"] - wanted).max()
        assert error < exact * np.abs(wanted).max()
    assert "param.weight:int8" in decode_state(states["embed_tokens"])[0]
    whole = States(network_of(checkpoint, "lm", weights="bfloat16")[0], checkpoint, plan)
    for vnode, name in (("embed_tokens", "weight"), ("layers.0.self_attn", "v_proj.weight")):
        assert f"param.{name}:bfloat16" in decode_state(whole[vnode])[0]


def test_sharded_model(tmp_path: Path) -> None:
    tokenizer = trained()
    settings = MODELS["llama"][1] | {"vocab_size": tokenizer.get_vocab_size()}
    model = saved(tmp_path / "in", "llama", settings)
    written(tmp_path / "model.gguf", model, tokenizer, parts=12)
    one, second, third = sorted(tmp_path.glob("model-*.gguf"))
    with torch.no_grad():
        wanted = model(TOKENS).logits.numpy()
    np.testing.assert_allclose(outputs(runner(second), TOKENS), wanted, atol=1e-4)
    third.rename(tmp_path / "other.gguf")
    with pytest.raises(UsageError, match=f"{third.name} is missing beside it"):
        open_checkpoint(one)
    one.rename(tmp_path / "renamed.gguf")
    with pytest.raises(UsageError, match="is one of 3 parts"):
        open_checkpoint(tmp_path / "renamed.gguf")


def fields(own: Tokenizer, **more: Any) -> dict[str, Any]:
    """The tokenizer metadata that llama.cpp's converter writes."""
    known = json.loads(own.to_str())["model"]
    words = [word for word, _ in sorted(known["vocab"].items(), key=lambda entry: entry[1])]
    ranks = {"".join(pair): -number for number, pair in enumerate(known["merges"])}
    types = [3 if word in WORDS else 6 if word.startswith("<0x") else 1 for word in words]
    found = {
        "tokens": words, "token_type": types, "bos_token_id": 1, "eos_token_id": 2,
        "merges": [" ".join(pair) for pair in known["merges"]],
        "scores": [float(ranks.get(word, -1000)) for word in words], **more,
    }  # fmt: skip
    return {f"tokenizer.ggml.{key}": value for key, value in found.items()}


@pytest.mark.parametrize(
    ("kind", "more"),
    [
        ("Llama 2", {"model": "llama"}),
        ("Llama 3", {"model": "gpt2", "pre": "llama-bpe", "eot_token_id": 5}),
        ("GPT-2", {"model": "gpt2", "pre": "gpt-2", "add_bos_token": True}),
    ],
)
def test_tokens_match_the_original_tokenizer(kind: str, more: dict[str, Any]) -> None:
    model = KINDS[kind]()
    own = PretrainedTokenizer(files(model))
    found = PretrainedTokenizer(
        {"config.json": "{}", **tokenizer_files(fields(model, **more).get, embeds=False)}
    )
    for text in (LONG, " unmerged", "<u>fox</a>fox"):
        assert found.encode(text) == own.encode(text)
    assert found.ends == ({2, 5} if kind == "Llama 3" else {2})


def test_gemma_4_has_explicit_merges_and_an_end_of_turn_token() -> None:
    model = KINDS["Llama 2"]()
    given = fields(model, model="gemma4", scores=None)
    found = PretrainedTokenizer(tokenizer_files(given.get, embeds=False, ends=("</a>", "<absent>")))
    assert found.encode(LONG) == PretrainedTokenizer(files(model)).encode(LONG)
    assert found.ends == {2, model.token_to_id("</a>")}


@pytest.mark.parametrize("kind", ["bert", "t5"])
def test_encoder_tokenizers(kind: str) -> None:
    special = ["<s>", "<pad>", "</s>", "<unk>"]
    if kind == "bert":
        own = Tokenizer(models.WordPiece(unk_token="<unk>"))
        own.normalizer, own.pre_tokenizer = (
            normalizers.BertNormalizer(),
            pre_tokenizers.BertPreTokenizer(),
        )
        trainer: Any = trainers.WordPieceTrainer(
            vocab_size=80, special_tokens=special, show_progress=False
        )
    else:
        own = Tokenizer(models.Unigram())
        own.pre_tokenizer = pre_tokenizers.Sequence(
            [pre_tokenizers.WhitespaceSplit(), pre_tokenizers.Metaspace()]
        )
        trainer = trainers.UnigramTrainer(
            special_tokens=special, unk_token="<unk>", show_progress=False
        )
    own.train_from_iterator([TEXT] * 9, trainer)
    words = [own.id_to_token(number) for number in range(own.get_vocab_size())]
    more: dict[str, Any] = {
        "bos_token_id": 0,
        "seperator_token_id": 2,
        "unknown_token_id": 3,
        "model": kind,
    }
    if kind == "bert":
        words[4:] = [word[2:] if word[:2] == "##" else f"\u2581{word}" for word in words[4:]]
    else:
        more["scores"] = [score for _, score in json.loads(own.to_str())["model"]["vocab"]]
    more |= {"tokens": words, "token_type": [3 if word in special else 1 for word in words]}
    if kind == "t5":  # XLM-RoBERTa's file has only a token type for it, no id
        more["token_type"][more.pop("unknown_token_id")] = 2
    given = {f"tokenizer.ggml.{key}": value for key, value in more.items()}
    found = PretrainedTokenizer(
        tokenizer_files({"general.architecture": "bert", **given}.get, embeds=True)
    )
    text = f"{TEXT} Unseen \u732b"
    assert found.encode(text) == [0, *own.encode(text).ids, 2]


@pytest.mark.parametrize("pre", [None, "default", "unheard-of"])
def test_unknown_pre_tokenizer_is_refused(pre: str | None) -> None:
    given = fields(KINDS["GPT-2"](), model="gpt2", pre=pre)
    with pytest.raises(SpecError, match="pre-tokenizer"):
        tokenizer_files(given.get, embeds=False)


def test_llama_3_rope_scaling_is_recovered(tmp_path: Path) -> None:
    waves = 2 * np.pi * 500_000.0 ** (np.arange(0, 64, 2) / 64)
    share = ((8192 / waves - 1) / 3).clip(0, 1)
    found = llama3_scaling(1 / ((1 - share) / 8 + share), 500_000.0, 64)
    assert (found["rope_type"], round(found["factor"], 6)) == ("llama3", 8)
    with pytest.raises(SpecError, match="of a kind that it does not describe"):
        llama3_scaling(np.linspace(1, 8, 32), 500_000.0, 64)


@pytest.mark.more
def test_a_damaged_header_is_refused_or_harmless(tmp_path: Path) -> None:
    path = tmp_path / "model.gguf"
    written(path, saved(tmp_path / "in", *FAMILIES["gemma4 26B"]), trained())
    data, random = path.read_bytes(), np.random.default_rng(1)
    size, refused = read_header(io.BytesIO(data).read, "").size_bytes, 0
    for place in random.integers(size, size=150):
        damaged = bytearray(data)
        damaged[place] ^= 1 << random.integers(8)
        (copy := tmp_path / f"{place}.gguf").write_bytes(damaged)
        try:
            checkpoint = open_checkpoint(copy)
            graph, plan = network_of(checkpoint, "lm")
            States(graph, checkpoint, plan)
        except (SpecError, UsageError):
            refused += 1
        copy.unlink()
    assert refused > 50


def test_unsupported_files_are_refused_by_name(tmp_path: Path) -> None:
    tokenizer = trained()
    settings = MODELS["llama"][1] | {"vocab_size": tokenizer.get_vocab_size()}
    model = saved(tmp_path / "in", "llama", settings)
    for changes, message in (
        ({"architecture": "mamba"}, "architecture 'mamba' are not supported"),
        ({"metadata": {"expert_count": 8}}, "llama.expert_count=8 of this GGUF file"),
        ({"metadata": {"attention.head_count": [4, 2, 4]}}, r"head_count=\[4, 2, 4\]"),
        ({"model_type": "rwkv"}, "or the checkpoint's directory"),
    ):
        written(tmp_path / "model.gguf", model, tokenizer, **changes)
        with pytest.raises(SpecError, match=message):
            open_checkpoint(tmp_path / "model.gguf")
    data = (tmp_path / "model.gguf").read_bytes()
    (tmp_path / "half.gguf").write_bytes(data[: len(data) // 3])
    with pytest.raises(UsageError, match="is the download complete"):
        open_checkpoint(tmp_path / "half.gguf")
    (tmp_path / "in" / "model.safetensors").rename(tmp_path / "in" / "pytorch_model.bin")
    with pytest.raises(UsageError, match="save_pretrained"):
        open_checkpoint(tmp_path / "in")
    with pytest.raises(UsageError, match=r"has GGUF files: give the one that you want.*half.gguf"):
        open_checkpoint(tmp_path)
    with pytest.raises(UsageError, match="there is no"):
        open_checkpoint(tmp_path / "nothing")
    with pytest.raises(UsageError, match="give its directory"):
        open_checkpoint(tmp_path / "in" / "config.json")
