"""Runs the same computation through p2pnet and in plain torch; driven over a pipe.

    python -m benchmarks.peers.beside_torch DATA_DIR DEVICE

DEVICE is the hosts' compute device.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

import p2pnet
from benchmarks.peers import control
from benchmarks.peers.language import CONTEXT, VOCABULARY, Language
from p2pnet.graph.memory import host_bytes
from p2pnet.language.text.tokenizer import PretrainedTokenizer
from tests.support.scripted_model import config, tokenizer_files

RATE, WARMUP, STEPS = 1e-2, 2, 6  # learning rate; warm-up steps; timed steps
MODEL = {"hidden_size": 512, "intermediate_size": 1408, "num_hidden_layers": 8}
PROMPT, TOKENS = "A text that any machine has. ", 48


class Digits(nn.Module):
    """The network of `p2pnet demo`."""

    def __init__(self) -> None:
        super().__init__()
        self.fc1, self.act1 = nn.Linear(64, 128), nn.ReLU()
        self.fc2, self.out = nn.Linear(128, 64), nn.Linear(64, 10)

    def forward(self, x: Tensor) -> Tensor:
        """Logits of the ten digits."""
        return self.out(self.fc2(self.act1(self.fc1(x))) + x)


# factory, input shape, classes
MODELS: dict[str, tuple[Callable[[], nn.Module], list[int], int]] = {
    "digits": (Digits, [64], 10),
    "text": (Language, [CONTEXT], VOCABULARY),
}


class _Peer:
    """The commands that this process accepts."""

    def __init__(self, client: p2pnet.Client, device: str) -> None:
        self._client, self._device = client, torch.device(device)
        self._free_bytes()  # allocates the driver's own memory before any measurement

    def train(self, kind: str, samples: int, settings: dict[str, Any]) -> dict[str, Any]:
        """Trains a network and a plain torch copy on the same batches, and compares them."""
        make, shape, classes = MODELS[kind]
        torch.manual_seed(0)
        model = make()
        free_bytes = self._free_bytes()
        network = self._client.submit(
            model,
            name=kind,
            loss="CrossEntropyLoss",
            optimizer={"type": "SGD", "lr": RATE},
            input_shape=shape,
            batch_max=samples,
            **settings,
        )
        decided_s: list[float] = []
        network.train(
            list(_batches(shape, classes, samples)),
            on_step=lambda step, loss: decided_s.append(time.perf_counter()),
        )
        found = network.weights()
        used_bytes = free_bytes - self._free_bytes()
        torch_s = self._train(model, shape, classes, samples, settings.get("lanes", 1))
        plain = {name: tensor.cpu().numpy() for name, tensor in model.state_dict().items()}
        return {
            "away": _relative_error(found, plain),
            "per_second": STEPS * samples / (decided_s[-1] - decided_s[WARMUP - 1]),
            "torch_per_second": STEPS * samples / torch_s,
            "counted_bytes": _counted(network) * settings.get("replicas", 1),
            "used_bytes": used_bytes,
            "hosts": len({row["peer_id"] for row in network.locate()}),
        }

    def chat(self, directory: str) -> dict[str, Any]:
        """Imports a small random language model, and compares its output with transformers."""
        from transformers import CONFIG_MAPPING, AutoModelForCausalLM

        torch.manual_seed(0)
        model = AutoModelForCausalLM.from_config(CONFIG_MAPPING["llama"](**config(**MODEL)))
        model.save_pretrained(directory)
        for name, text in tokenizer_files().items():
            (Path(directory) / name).write_text(text)
        free_bytes = self._free_bytes()
        network = self._client.import_model(directory, name="chat")
        next(iter(network.generate(PROMPT, tokens=1, temperature=0.0)), "")
        began = time.perf_counter()
        answer = "".join(network.generate(PROMPT, tokens=TOKENS, temperature=0.0))
        took_s = time.perf_counter() - began
        used_bytes = free_bytes - self._free_bytes()
        model.to(self._device)
        tokenizer = PretrainedTokenizer(tokenizer_files())
        prompt = torch.tensor([tokenizer.encode(PROMPT)], device=self._device)
        options = {"do_sample": False, "pad_token_id": 0}
        model.generate(prompt, max_new_tokens=1, **options)
        began = time.perf_counter()
        made = model.generate(prompt, max_new_tokens=TOKENS, **options)[0, prompt.shape[1] :]
        torch_s = time.perf_counter() - began
        decoder = tokenizer.decoder()
        expected = "".join(decoder.feed(int(token)) for token in made) + decoder.finish()
        length = network.graph.part_tokens
        text = prompt.repeat(1, length)[:, :length]
        scores = network(text.cpu().numpy())
        with torch.no_grad():
            plain = model(text).logits.cpu().numpy()
        return {
            "away": _relative_error({"": np.asarray(scores)}, {"": plain}),
            "same": answer == expected,
            "per_second": TOKENS / took_s,
            "torch_per_second": len(made) / torch_s,
            "counted_bytes": _counted(network),
            "used_bytes": used_bytes,
        }

    def _train(
        self, model: nn.Module, shape: list[int], classes: int, samples: int, shards: int
    ) -> float:
        """Trains in plain torch; returns the seconds after the warm-up."""
        model.to(self._device)
        optimizer = torch.optim.SGD(model.parameters(), lr=RATE)
        began = 0.0
        for step, batch in enumerate(_batches(shape, classes, samples)):
            if step == WARMUP:
                self._wait()
                began = time.perf_counter()
            optimizer.zero_grad()
            x, y = (torch.from_numpy(array).to(self._device) for array in batch)
            for x_part, y_part in zip(x.tensor_split(shards), y.tensor_split(shards), strict=True):
                scores = model(x_part).flatten(0, -2)
                loss = nn.functional.cross_entropy(scores, y_part.flatten())
                (loss * (len(x_part) / samples)).backward()  # type: ignore[no-untyped-call]
            optimizer.step()
        self._wait()
        return time.perf_counter() - began

    def _wait(self) -> None:
        if self._device.type != "cpu":
            torch.accelerator.synchronize(self._device)

    def _free_bytes(self) -> int:
        """Free device memory after releasing this process's cache; 0 without CUDA or ROCm."""
        if self._device.type != "cuda":
            return 0
        torch.cuda.empty_cache()
        return int(torch.cuda.mem_get_info(self._device)[0])


def _batches(
    shape: list[int], classes: int, samples: int
) -> Iterator[tuple[np.ndarray[Any, Any], np.ndarray[Any, Any]]]:
    rng = np.random.default_rng(0)
    for _ in range(WARMUP + STEPS):
        if classes == VOCABULARY:
            x, y = rng.integers(0, classes, (2, samples, *shape))
            yield x, y
        else:
            x = rng.standard_normal((samples, *shape)).astype(np.float32)
            yield x, rng.integers(0, classes, samples)


def _relative_error(found: Mapping[str, Any], plain: Mapping[str, Any]) -> float:
    """The largest relative error of any tensor; 0 if all are bit-identical."""
    if sorted(found) != sorted(plain):
        raise ValueError(f"not the same tensors: {sorted(set(found) ^ set(plain))}")
    return max(
        float(np.linalg.norm(found[name] - right) / (np.linalg.norm(right) or 1.0))
        for name, right in plain.items()
    )


def _counted(network: Any) -> int:
    return host_bytes(network.graph)


def main(data_dir: str, device: str) -> None:
    """Executes commands until stdin closes."""
    torch.set_num_threads(1)  # like the hosts
    with p2pnet.Client(data_dir=data_dir) as client:
        peer = _Peer(client, device)
        control.write_reply(ready=True)
        while command := control.listen():
            do = getattr(peer, command.pop("do"))
            control.write_reply(**do(**command))


if __name__ == "__main__":
    main(*sys.argv[1:])
