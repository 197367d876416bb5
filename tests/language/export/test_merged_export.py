"""Adapters merge as in PEFT, reproducibly, into checkpoints that are complete or absent."""

from __future__ import annotations

import asyncio
import errno
import hashlib
import json
import shutil
import tracemalloc
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest
import safetensors.numpy
import torch
from exports import export, stream_of
from model_families import MODELS, TOKENS, outputs, runner, saved
from scale import first
from tuned_models import Tuned, tuned_at

from p2pnet.compute.quantization import KINDS, dequantize, quantize
from p2pnet.compute.state import PARAM, decode_state, encode_state, model_digest, weights_of
from p2pnet.compute.stored_weights import StoredWeight
from p2pnet.errors import ForgedError, ResourceError, UsageError
from p2pnet.graph.adapters import Adaptation, with_adapters
from p2pnet.graph.spec import load_spec
from p2pnet.language.adapters import AdapterFile
from p2pnet.language.checkpoints.checkpoint import open_checkpoint
from p2pnet.language.export import base_model, directory
from p2pnet.language.export.checkpoint_writer import write_checkpoint
from p2pnet.language.export.lora_merge import MergedWeight, merged_weights
from p2pnet.language.export.tensor_layout import Tensor
from p2pnet.language.import_export import States, network_of


def write(tuned: Tuned, path: Path, weights: str = "") -> Any:
    return export(path, tuned.graph, tuned.states, tuned.checkpoint.files, weights)


def logits(model: Any) -> Any:
    with torch.no_grad():
        return model(TOKENS).logits.float().numpy()


@pytest.fixture(scope="module")
def llama(tmp_path_factory: pytest.TempPathFactory) -> Tuned:
    saved(path := tmp_path_factory.mktemp("llama"), "llama", {"vocab_size": 384})
    return tuned_at(path)


@pytest.mark.parametrize("name", first(MODELS))
@pytest.mark.ci_cases(
    "llama", "qwen3.5, a mixture", "gpt-oss", "gemma4 E2B", "gpt2", "lfm2", "phi3"
)
def test_merged_checkpoint_matches_peft(name: str, tmp_path: Path) -> None:
    import peft

    base = saved(tmp_path / "model", *MODELS[name])
    before, tuned = logits(base), tuned_at(tmp_path / "model")
    tuned.write(tmp_path / "adapter")
    adapted: Any = peft.PeftModel.from_pretrained(base, tmp_path / "adapter")
    wanted = logits(adapted.merge_and_unload())
    assert np.abs(wanted - before).max() > 0.1
    write(tuned, tmp_path / "merged")
    ours = type(base).from_pretrained(tmp_path / "merged", attn_implementation="eager")
    np.testing.assert_allclose(logits(ours), wanted, atol=1e-4)


def test_gguf_has_the_adapter(llama: Tuned, tmp_path: Path) -> None:
    write(llama, tmp_path / "model.gguf")
    found = outputs(runner(tmp_path / "model.gguf"), TOKENS)
    np.testing.assert_allclose(found, llama.logits(), atol=1e-4)


def test_large_checkpoints_are_sharded(llama: Tuned, tmp_path: Path) -> None:
    from transformers import AutoModelForCausalLM

    with mock.patch.object(directory, "SHARD_BYTES_MAX", 20_000):
        write(llama, tmp_path, "bfloat16")
    assert len(list(tmp_path.glob("model-0*-of-0*.safetensors"))) > 1
    model = AutoModelForCausalLM.from_pretrained(tmp_path)
    assert model.dtype == torch.bfloat16
    write(llama, tmp_path / "exact")
    exact = AutoModelForCausalLM.from_pretrained(tmp_path / "exact").state_dict()
    torch.testing.assert_close(model.float().state_dict(), exact, rtol=2**-7, atol=0)


def test_result_has_the_weights_and_the_file_has_the_library_s_bytes(tmp_path: Path) -> None:
    saved(tmp_path / "in", *MODELS["gpt-oss"])  # transposed and interleaved tensors
    checkpoint = open_checkpoint(tmp_path / "in")
    graph, plan = network_of(checkpoint, "lm")
    states, weights = States(graph, checkpoint, plan), {}
    for vnode, state in states.items():
        weights |= weights_of(vnode, decode_state(state)[0])
    written = export(tmp_path / "out", graph, states, checkpoint.files)
    assert written.model_digest == model_digest(weights) == model_digest(written)
    data = (tmp_path / "out" / "model.safetensors").read_bytes()
    assert data == safetensors.numpy.save(safetensors.numpy.load(data), {"format": "pt"})


@pytest.mark.parametrize("name", ["model", "model.gguf"])
@pytest.mark.more
def test_memory_does_not_grow_with_depth(name: str, tmp_path: Path) -> None:
    sizes = {"hidden_size": 256, "intermediate_size": 512, "num_hidden_layers": 12}
    saved(tmp_path / "in", "llama", sizes | {"vocab_size": 512})
    tuned = tuned_at(tmp_path / "in")
    tracemalloc.start()
    try:
        write(tuned, tmp_path / name)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak < sum(map(len, tuned.states.values())) / 4


def test_tensor_copies_that_diverged_in_training_are_not_exported(tmp_path: Path) -> None:
    saved(tmp_path / "in", *MODELS["gemma4 E2B"])
    tuned, norm = tuned_at(tmp_path / "in"), {PARAM + "weight": np.ones(32, np.float32)}
    tuned.states["per_layer_projection_norm.1"] = encode_state(norm, 7)
    with pytest.raises(UsageError, match=r"copies of model\.per_layer_projection_norm\.weight"):
        write(tuned, tmp_path / "out")


@pytest.mark.parametrize("name", ["new", ".", "model.gguf"])
def test_a_failed_export_leaves_nothing(llama: Tuned, name: str, tmp_path: Path) -> None:
    def attempt(**options: Any) -> None:
        stream, files = stream_of(llama.states), llama.checkpoint.files
        asyncio.run(write_checkpoint(tmp_path / name, llama.graph, stream, files, **options))

    def cancel(done: int, total: int) -> None:
        for task in asyncio.all_tasks():
            task.cancel()

    with pytest.raises(asyncio.CancelledError):
        attempt(progress=cancel)
    with pytest.raises(ForgedError):
        attempt(verify=mock.Mock(side_effect=ForgedError("another digest")))
    full = mock.patch.object(Tensor, "assembled", side_effect=OSError(errno.ENOSPC, "No space"))
    with full, pytest.raises(ResourceError, match="cannot be written: No space"):
        attempt()
    small = mock.patch.object(shutil, "disk_usage", return_value=mock.Mock(free=1024))
    with small, pytest.raises(ResourceError, match="its disk has 1"):
        attempt()
    assert not list(tmp_path.iterdir())
    attempt()
    with pytest.raises(UsageError, match=r"is not empty|exists already"):
        attempt()
    if name.endswith(".gguf"):
        (tmp_path / name).write_text("an earlier model")
        attempt(overwrite=True)
        assert (tmp_path / name).read_bytes().startswith(b"GGUF")
    else:
        with pytest.raises(UsageError, match="is not empty"):
            attempt(overwrite=True)


def small_update(kind: str, size: float) -> MergedWeight:
    """A quantized matrix with an adapter. Its numbers are the same everywhere."""

    def uniform(seed: int, *shape: int) -> Any:
        return (np.random.PCG64(seed).random_raw(shape).astype(np.int16) / 2**15).astype("f4")

    layer = {"id": "a", "type": "Linear", "config": {"in_features": 1024, "out_features": 512}}
    head = {"id": "b", "type": "Linear", "config": {"in_features": 512, "out_features": 2}}
    spec = {"name": "n", "inputs": {"x": {"shape": [1024]}}, "nodes": [layer, head]}
    graph = load_spec(
        spec | {"loss": {"id": "loss", "type": "MSELoss"}, "optimizer": {"type": "SGD"}}
    )
    weights = {
        "a.weight": StoredWeight(quantize(uniform(1, 512, 1024), kind)),
        "a.adapter.lora_A.0": StoredWeight({"": uniform(2, 64, 1024) / np.float32(3)}),
        "a.adapter.lora_B.0": StoredWeight({"": uniform(3, 512, 64) * np.float32(size)}),
    }
    return merged_weights(with_adapters(graph, Adaptation(64, 50)), weights)["a.weight"]


@pytest.mark.parametrize(("kind", "size"), [("bfloat16", 1e-4), ("int8", 3e-4), ("int4", 5e-3)])
def test_an_update_below_the_format_s_step_survives(kind: str, size: float) -> None:
    weight = small_update(kind, size)
    base, exact = weight.base.values(slice(None)), weight.values(slice(None))

    def kept(parts: Any) -> float:
        return float(
            np.vdot(dequantize(parts) - base, exact - base) / np.square(exact - base).sum()
        )

    assert kept(quantize(exact, kind)) < 0.2
    assert kept(weight.stored_as(kind)) == pytest.approx(1, abs=0.05)


@pytest.mark.medium
def test_merged_bits_never_change() -> None:
    """Governors verify releases with other CPUs and versions."""
    digest = hashlib.sha256()
    for base in KINDS:
        for kind in ("float32", *KINDS):
            for _, part in sorted(small_update(base, 0.01).stored_as(kind).items()):
                digest.update(part.tobytes())
    assert digest.hexdigest()[:16] == "08a561dd5aa02ad0"


@pytest.mark.parametrize(
    ("path", "given", "wanted"),
    [
        (f"/cache/models--ann--my-lm/snapshots/{'a' * 40}", "other/lm", ("ann/my-lm", "a" * 40)),
        ("/home/ann/lm", "ann/my-lm", ("lm", "")),
        ("/home/ann/lm", f"/cache/models--ann--secret/snapshots/{'a' * 40}", ("lm", "")),
        ("/home/ann/lm", "/home/bob/secret", ("lm", "")),
        ("/home/ann/lm/sub/..", "../secret", ("lm", "")),
        ("/home/ann/lm.gguf", None, ("lm", "")),
    ],
)
def test_base_model_is_never_a_path_or_an_ancestor(path: str, given: Any, wanted: Any) -> None:
    files = {"config.json": json.dumps({"_name_or_path": given})}
    name = base_model.name_of_checkpoint(Path(path))
    assert name == wanted
    assert "secret" not in base_model.named(files, *name)["config.json"]


def test_peft_finds_the_base_model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    import peft

    saved(tmp_path / "base", *MODELS["llama"])
    tuned = tuned_at(tmp_path / "base")
    tuned.checkpoint.files = base_model.named(tuned.checkpoint.files, "base")
    tuned.write(tmp_path / "adapter")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")  # or PEFT asks the Hub for a tokenizer
    model = peft.AutoPeftModelForCausalLM.from_pretrained("adapter")
    np.testing.assert_allclose(logits(model), tuned.logits(), atol=1e-4)


def test_no_other_base_model_is_taken_silently(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    saved(tmp_path / "base", *MODELS["llama"])
    tuned = tuned_at(tmp_path / "base")

    def exported(folder: str, *origin: str) -> str:
        tuned.checkpoint.files = base_model.named(tuned.checkpoint.files, *origin)
        tuned.write(tmp_path / folder)
        config = json.loads((tmp_path / folder / "adapter_config.json").read_text())
        return config["base_model_name_or_path"]

    assert exported("local", "gpt2") == "./gpt2"
    assert exported("downloaded", "ann/lm", "a" * 40) == "ann/lm"
    AdapterFile(tmp_path / "downloaded").states(tuned.graph, tuned.checkpoint.files)
    assert "ann/lm" not in caplog.text
    exported("earlier", "ann/parent")
    assert "ann/parent, which a version before 0.5.0 took" in caplog.text
    AdapterFile(tmp_path / "downloaded").states(tuned.graph, tuned.checkpoint.files)
    assert "was trained on ann/lm, but --base-model is ann/parent" in caplog.text
