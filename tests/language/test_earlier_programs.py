"""Programs that were written before networks were packed keep working."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
from memory_client import InMemory
from memory_swarm import MemorySwarm
from model_families import saved
from tokenizer_files import KINDS, files

from p2pnet.errors import UsageError

pytestmark = pytest.mark.runs_on("virtual asyncio")

CONTEXT, WINDOW = 160, 128


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("models") / "tiny"
    settings = {"vocab_size": 384, "num_hidden_layers": 1, "max_position_embeddings": CONTEXT}
    saved(path, "llama", settings)
    for name, text in files(KINDS["GPT-2"]()).items():
        if name != "config.json":
            (path / name).write_text(text)
    (path.parent / "notes.txt").write_text(" ".join(map(str, range(200))))
    return path


async def test_samples_are_arrays_that_the_network_takes(model: Path, tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "a") as swarm, InMemory(swarm, tmp_path) as client:
        base = await client.import_model(model, name="lm")
        adapter, text = await base.adapter(2), f"text:{model.parent / 'notes.txt'}"
        windows, _ = await base.samples(text)
        x, y = await adapter.samples(text)
        assert type(windows) is type(x) is type(y) is np.ndarray
        assert (windows.shape[1], x.shape[1]) == (WINDOW, CONTEXT)
        assert np.array_equal((await adapter.samples(text, lazy=True))[1][:2], y[:2])

        wanted, logits = await base(x[:2, :WINDOW]), await adapter(x[:2])
        assert logits.shape == (2, CONTEXT, 384)
        np.testing.assert_allclose(logits[:, :WINDOW], wanted, atol=1e-4)
        np.testing.assert_allclose(await adapter(x[:2, :5]), wanted[:, :5], atol=1e-4)
        np.testing.assert_allclose(await adapter(x[:2, :WINDOW]), wanted, atol=1e-4)
        chosen = np.take_along_axis(logits, y[:2, :, None], 2)[..., 0]
        loss = (np.log(np.exp(logits).sum(2)) - chosen).mean()
        assert await adapter.train_step(x[:2], y[:2]) == pytest.approx(loss, abs=1e-4)
        with pytest.raises(UsageError, match="the context of lm-adapter is 160"):
            await adapter(np.ones((1, CONTEXT + 1), np.int64))
