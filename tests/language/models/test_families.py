"""Every model family matches the logits of transformers, with and without a KV cache."""

import copy
import json
import math
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from exports import export
from model_families import (
    ENCODERS,
    GEMMA4,
    GPT2,
    LLAMA,
    LONGROPE,
    MIXTURE,
    MODELS,
    PLACES,
    QWEN35,
    TOKENS,
    outputs,
    runner,
    saved,
)
from scale import first

from p2pnet.compute.operations.kv_cache import KVCacheBatch
from p2pnet.errors import SpecError
from p2pnet.graph.incremental_decoding import first_noncausal_node
from p2pnet.language.checkpoints.checkpoint import open_checkpoint
from p2pnet.language.import_export import States, network_of
from p2pnet.language.models.families import design


@pytest.mark.parametrize("name", MODELS)
@pytest.mark.more
def test_logits_match_transformers(name: str, tmp_path: Path) -> None:
    model = saved(tmp_path, *MODELS[name])
    with torch.no_grad():
        wanted = model(TOKENS).logits.numpy()
    lm = runner(tmp_path)
    np.testing.assert_allclose(outputs(lm, TOKENS), wanted, atol=1e-4)

    caches = {
        node: KVCacheBatch([cache])
        for node, cache in lm.decoder.do_new_caches(lm.graph.vnodes()[:-1]).items()
    }
    parts = [outputs(lm, part, caches, last=True) for part in TOKENS.split([6, 1, 3, 1, 2], dim=1)]
    np.testing.assert_allclose(np.concatenate(parts, 1), wanted[:, [5, 6, 9, 10, 12]], atol=1e-4)


@pytest.mark.parametrize("name", ENCODERS)
def test_encoders_attend_to_the_whole_text(name: str, tmp_path: Path) -> None:
    model = saved(tmp_path / "model", *ENCODERS[name])
    lm = runner(tmp_path / "model")
    for tokens in TOKENS, TOKENS[:, :4], TOKENS.repeat(1, 4):
        with torch.no_grad():
            wanted = model(tokens).last_hidden_state.numpy()
        np.testing.assert_allclose(outputs(lm, tokens), wanted, atol=1e-4)
    assert lm.graph.context_tokens == 64
    assert first_noncausal_node(lm.graph)


@pytest.mark.parametrize(
    ("kind", "lacking"),
    [
        ("smollm3", ["tie_word_embeddings", "rope_parameters", "no_rope_layers"]),
        ("gpt2", ["tie_word_embeddings", "activation_function", "n_inner"]),
    ],
)
def test_missing_keys_have_the_defaults_of_transformers(
    kind: str, lacking: list[str], tmp_path: Path
) -> None:
    from transformers import AutoModelForCausalLM

    saved(tmp_path, kind, GPT2 if kind == "gpt2" else {"num_hidden_layers": 4})
    path = tmp_path / "config.json"
    given = {
        key: value for key, value in json.loads(path.read_text()).items() if key not in lacking
    }
    path.write_text(json.dumps(given))
    with torch.no_grad():
        wanted = AutoModelForCausalLM.from_pretrained(tmp_path)(TOKENS).logits.numpy()
    np.testing.assert_allclose(outputs(runner(tmp_path), TOKENS), wanted, atol=1e-4)


@pytest.mark.parametrize("kind", ["llama", "gpt2"])
def test_untied_head_overrides_the_config(kind: str, tmp_path: Path) -> None:
    from transformers import AutoModelForCausalLM

    settings = GPT2 if kind == "gpt2" else {}
    saved(tmp_path, kind, {**settings, "tie_word_embeddings": False})
    path = tmp_path / "config.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | {"tie_word_embeddings": True}))
    with torch.no_grad():
        wanted = AutoModelForCausalLM.from_pretrained(tmp_path)(TOKENS).logits.numpy()
    np.testing.assert_allclose(outputs(runner(tmp_path), TOKENS), wanted, atol=1e-4)


@pytest.mark.parametrize(
    ("kind", "settings", "windows"),
    [
        ("llama", {"sliding_window": 4}, [0, 0, 0, 0]),
        ("mistral", {}, [4096] * 4),
        ("mistral", {"sliding_window": None}, [0, 0, 0, 0]),
        ("qwen2", {"sliding_window": 4}, [0, 0, 0, 0]),
        (
            "qwen2",
            {"sliding_window": 4, "use_sliding_window": True, "max_window_layers": 3},
            [0, 0, 0, 4],
        ),
        ("smollm3", {"sliding_window": 4, "use_sliding_window": True}, [0, 0, 0, 4]),
    ],
)
def test_sliding_windows_by_layer(kind: str, settings: dict[str, Any], windows: list[int]) -> None:
    config = {**LLAMA, "model_type": kind, "num_hidden_layers": 4, **settings}
    nodes = [node for node in design(config).spec["nodes"] if node["id"].endswith("self_attn")]
    assert [node["config"].get("window", 0) for node in nodes] == windows


@pytest.mark.parametrize(
    ("scaling", "found"),
    [
        ({"rope_type": "dynamic", "factor": 2.0}, ("default", [])),
        # the factor is the ratio of the context lengths
        (
            {"type": "yarn", "factor": None, "original_max_position_embeddings": 16},
            ("yarn", [4.0, 16.0, 32.0, 1.0, 0.1 * math.log(4) + 1]),
        ),
        (
            {"type": "yarn", "factor": 2.0, "mscale": 1.0, "mscale_all_dim": 1.0},
            ("yarn", [2.0, 64.0, 32.0, 1.0, 1.0]),
        ),
    ],
)
def test_rope_scaling_settings(scaling: dict[str, Any], found: tuple[str, Any]) -> None:
    spec = design({**LLAMA, "model_type": "llama", "rope_scaling": scaling}).spec
    attention = next(node for node in spec["nodes"] if node["id"].endswith("self_attn"))["config"]
    assert (attention["rope"], attention["rope_scaling"]) == found


@pytest.mark.parametrize("name", ["llama", "llama, untied, with biases", "gemma4 E2B", "gpt2"])
def test_embeddings_are_the_last_hidden_states(name: str, tmp_path: Path) -> None:
    model = saved(tmp_path, *MODELS[name])
    with torch.no_grad():
        wanted = model(TOKENS, output_hidden_states=True).hidden_states[-1].numpy()
    lm = runner(tmp_path)
    nodes = [node.id for node in lm.graph.nodes]
    given = {(nodes[0], 0): TOKENS.numpy()}
    (found,) = lm.decoder.do_infer(nodes, given, [lm.graph.output], hidden=True)
    assert lm.graph.tensor(lm.graph.hidden).shape[1] == found.shape[2]
    np.testing.assert_allclose(found, wanted, atol=1e-4)


def test_sequences_of_different_lengths_in_one_batch(tmp_path: Path) -> None:
    model = saved(tmp_path, *MODELS["mistral"])
    lm = runner(tmp_path)
    begun = [lm.decoder.do_new_caches(lm.graph.vnodes()[:-1]) for _ in range(3)]
    for length, each in zip((3, 8, 11), begun, strict=True):
        outputs(
            lm, TOKENS[:, :length], {node: KVCacheBatch([cache]) for node, cache in each.items()}
        )
    together = {node: KVCacheBatch([each[node] for each in begun]) for node in begun[0]}
    found = outputs(lm, torch.stack([TOKENS[0, [at]] for at in (3, 8, 11)]), together)
    with torch.no_grad():
        wanted = model(TOKENS).logits[0, [3, 8, 11]].numpy()
    np.testing.assert_allclose(found[:, 0], wanted, atol=1e-4)


@pytest.mark.parametrize(
    "name",
    [
        "llama",
        "llama, untied, with biases",
        "phi3",
        "gemma3",
        "gemma4 E2B",
        "gemma4 26B",
        "qwen3, a mixture",
        "qwen3.5, a mixture",
        "gpt-oss",
        "gpt2",
        "gpt2, untied",
        "bert",
        "roberta",
        "mpnet",
    ],
)  # fmt: skip
def test_export_reproduces_the_checkpoint(name: str, tmp_path: Path) -> None:
    model = saved(tmp_path / "in", *(MODELS | ENCODERS)[name])
    checkpoint = open_checkpoint(tmp_path / "in")
    graph, plan = network_of(checkpoint, "lm")
    export(tmp_path / "out", graph, States(graph, checkpoint, plan), checkpoint.files)
    again = type(model).from_pretrained(tmp_path / "out")
    centred = name == "gemma3" or name.startswith("qwen3.5")  # zero-centered norms
    tolerance = 1e-6 if centred else 0
    for param, tensor in model.state_dict().items():
        if param.startswith("pooler"):  # unused, and not imported
            continue
        if (param, name) in PLACES:
            tensor[:2] = 0  # nor are the padding positions
        assert torch.allclose(again.state_dict()[param], tensor, 0, tolerance), param


def test_text_model_of_a_multimodal_checkpoint(tmp_path: Path) -> None:
    from transformers import Qwen3_5MoeConfig, Qwen3_5MoeForConditionalGeneration

    torch.manual_seed(3)
    eyes = {"depth": 1, "hidden_size": 8, "num_heads": 2, "intermediate_size": 8, "patch_size": 2}
    model = Qwen3_5MoeForConditionalGeneration(
        Qwen3_5MoeConfig(
            text_config={**LLAMA, **QWEN35, **MIXTURE}, tie_word_embeddings=True,
            vision_config={**eyes, "out_hidden_size": 32},
        )
    ).eval()  # fmt: skip
    model.save_pretrained(tmp_path)
    with torch.no_grad():
        wanted = model(TOKENS).logits.numpy()
    np.testing.assert_allclose(outputs(runner(tmp_path), TOKENS), wanted, atol=1e-4)


@pytest.mark.parametrize("kind", first(["qwen3_vl_moe", "qwen3_vl", "gemma4", "gemma4_unified"]))
def test_the_text_part_of_further_multimodal_models(kind: str, tmp_path: Path) -> None:
    from safetensors.torch import load_file, save_file
    from transformers import CONFIG_MAPPING, AutoModelForImageTextToText

    if kind.startswith("qwen"):
        rope = {"rope_type": "default", "mrope_section": [4, 2, 2], "mrope_interleaved": True}
        text = {"head_dim": 16, "rope_parameters": rope, **MIXTURE}
        vision = {"depth": 1, "hidden_size": 8, "num_heads": 2, "intermediate_size": 8}
        more = {"vision_config": {**vision, "patch_size": 2, "out_hidden_size": 32}}
    else:
        text, more = {**(MODELS["gemma4 E2B"][1] if kind == "gemma4" else GEMMA4)}, {}
        text["pad_token_id"] = 0
    torch.manual_seed(3)
    config = CONFIG_MAPPING[kind](text_config=copy.deepcopy(LLAMA | text), **more)
    model = AutoModelForImageTextToText.from_config(config).eval()
    with torch.no_grad():
        for param in model.parameters():
            param.add_(0.2 * torch.randn(param.shape))
        wanted = model(TOKENS).logits.numpy()
    model.save_pretrained(tmp_path)
    np.testing.assert_allclose(outputs(runner(tmp_path), TOKENS), wanted, atol=1e-4)

    # As published: Qwen's experts are transposed, and Gemma has keys in layers that share them.
    tensors = load_file(tmp_path / "model.safetensors")
    for name, tensor in list(tensors.items()):
        if ".experts." in name:
            tensors[name] = tensor.transpose(1, 2).contiguous()
        elif kind == "gemma4" and "layers.0.self_attn.k_" in name:
            tensors[name.replace("layers.0", "layers.4")] = tensor.clone()
    save_file(tensors, tmp_path / "published")
    (tmp_path / "published").replace(tmp_path / "model.safetensors")
    np.testing.assert_allclose(outputs(runner(tmp_path), TOKENS), wanted, atol=1e-4)


@pytest.mark.medium
def test_the_text_part_of_qwen2_5_vl(tmp_path: Path) -> None:
    from transformers import CONFIG_MAPPING, AutoModelForImageTextToText

    vision = {"depth": 1, "hidden_size": 8, "num_heads": 2, "intermediate_size": 8}
    published = LLAMA | {
        "architectures": ["Qwen2_5_VLForConditionalGeneration"],
        "rope_scaling": {"type": "mrope", "mrope_section": [2, 1, 1]},
        "vision_config": {**vision, "patch_size": 2, "out_hidden_size": 32},
    }
    torch.manual_seed(3)
    config = CONFIG_MAPPING["qwen2_5_vl"](**copy.deepcopy(published))
    model = AutoModelForImageTextToText.from_config(config).eval()
    with torch.no_grad():
        for param in model.parameters():
            param.add_(0.2 * torch.randn(param.shape))
        wanted = model(TOKENS).logits.numpy()
    model.save_pretrained(tmp_path)
    np.testing.assert_allclose(outputs(runner(tmp_path), TOKENS), wanted, atol=1e-4)
    (tmp_path / "config.json").write_text(json.dumps(published | {"model_type": "qwen2_5_vl"}))
    np.testing.assert_allclose(outputs(runner(tmp_path), TOKENS), wanted, atol=1e-4)


@pytest.mark.parametrize(("context", "tokens"), [(0, 16), (64, 17), (64, 52)])
def test_longrope_within_and_past_the_original_context(
    context: int, tokens: int, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    model, text = saved(tmp_path, "phi3", LONGROPE), TOKENS.repeat(1, 4)[:, :tokens]
    with torch.no_grad():
        wanted = model(text).logits.numpy()
    lm = runner(tmp_path, context=context)
    assert lm.graph.context_tokens == (context or 16)
    assert ("LongRoPE" in caplog.text) == (context > 16)
    np.testing.assert_allclose(outputs(lm, text), wanted, atol=1e-4)
    caches = {
        node: KVCacheBatch([cache])
        for node, cache in lm.decoder.do_new_caches(lm.graph.vnodes()[:-1]).items()
    }
    parts = [outputs(lm, part, caches) for part in text.split([tokens - 3, 1, 1, 1], dim=1)]
    np.testing.assert_allclose(np.concatenate(parts, 1), wanted, atol=1e-4)


def test_mxfp4_is_dequantized_exactly(tmp_path: Path) -> None:
    """MXFP4, as gpt-oss is published: blocks of 32 values that share a power of 2."""
    from safetensors.torch import load_file, save_file
    from transformers import GptOssForCausalLM

    config = {"hidden_size": 32, "intermediate_size": 32, "num_local_experts": 2}
    model: Any = saved(tmp_path, "gpt_oss", {**MODELS["gpt-oss"][1], **config})
    tensors, random = load_file(tmp_path / "model.safetensors"), np.random.default_rng(1)
    signs = [0.0, 0.5, 1.0, 1.5, 2.0, 3.0, 4.0, 6.0]
    values = np.array([*signs, *(-value for value in signs)], np.float32)
    for name in [key for key in tensors if key.endswith(("gate_up_proj", "down_proj"))]:
        experts, columns, rows = tensors.pop(name).shape
        pairs = random.integers(0, 256, (experts, rows, columns // 32, 16), np.uint8)
        powers = random.integers(123, 126, (experts, rows, columns // 32), np.uint8)
        tensors |= {f"{name}_blocks": torch.tensor(pairs), f"{name}_scales": torch.tensor(powers)}
        each = values[np.stack([pairs % 16, pairs // 16], -1)].reshape(*pairs.shape[:3], 32)
        whole = each * 2.0 ** (powers[..., None].astype(np.float32) - 127)
        whole = whole.reshape(experts, rows, columns).swapaxes(1, 2)
        model.get_parameter(name).data = torch.tensor(whole, dtype=torch.float32)
    save_file(tensors, tmp_path / "model.safetensors", {"format": "pt"})
    path = tmp_path / "config.json"
    given = json.loads(path.read_text()) | {"quantization_config": {"quant_method": "mxfp4"}}
    path.write_text(json.dumps(given))
    assert isinstance(model, GptOssForCausalLM)
    with torch.no_grad():
        wanted = model(TOKENS).logits.numpy()
    np.testing.assert_allclose(outputs(runner(tmp_path), TOKENS), wanted, atol=1e-4)


@pytest.mark.parametrize(
    ("config", "message"),
    [
        ({"model_type": "mamba"}, "model type 'mamba' is not supported"),
        ({**LLAMA, "model_type": "llama", "hidden_act": "relu"}, "activation 'relu'"),
        ({**LLAMA, "model_type": "llama", "hidden_size": None}, "no hidden_size"),
        (
            {**LLAMA, "model_type": "llama", "rope_scaling": {"type": "other"}},
            "RoPE of the type 'other'",
        ),
        (
            {**LLAMA, "model_type": "phi3", "rope_scaling": {"type": "su", "short_factor": [1]}},
            "short_factor to be a list of 4 numbers",
        ),
        ({"model_type": "gemma4_text", "num_kv_shared_layers": 30}, "from another model"),
        ({"model_type": "gemma4_text", "use_bidirectional_attention": "all"}, "bidirectional"),
        (
            {"model_type": "gemma4_text", "per_layer_config": {"01": {"sliding_window": 3}}},
            "layers that differ in sliding_window",
        ),
        ({**LLAMA, "model_type": "llama", "partial_rotary_factor": 0.5}, "partial_rotary_factor"),
        ({**LLAMA, "model_type": "qwen2", "is_causal": False}, "is_causal: false"),
        (
            {**LLAMA, "model_type": "mistral", "architectures": ["MistralModel"]},
            "MistralModel is a model without its last layer",
        ),
        (
            {**LLAMA, "model_type": "qwen3", "architectures": ["Qwen3ForSequenceClassification"]},
            "does not generate text",
        ),
    ],
)
def test_unsupported_configs_are_refused_by_name(config: dict[str, Any], message: str) -> None:
    with pytest.raises(SpecError, match=message):
        design(config)
