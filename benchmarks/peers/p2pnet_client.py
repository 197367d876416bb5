"""A p2pnet client; driven over a pipe.

    python -m benchmarks.peers.p2pnet_client DATA_DIR

It finds hosts through the node in DATA_DIR, and calls them directly.
"""

from __future__ import annotations

import asyncio
import json
import sys
import time
from collections.abc import Generator
from contextlib import aclosing
from typing import Any

import numpy as np

import p2pnet
from benchmarks.peers import control, timing
from p2pnet import Network
from p2pnet.client.inference.own_node import STANDBY
from p2pnet.client.inference.serving import Serving
from p2pnet.graph.colocation import regrouped
from p2pnet.graph.spec import load_spec
from p2pnet.language.generation.generator import TextGenerator
from p2pnet.language.generation.speculative_decoding import Draft, Speculator
from p2pnet.v1 import control_pb2
from p2pnet.vnode.inference.sampling import Sampling

_WRITE_S = 200.0
_WAIT_S = 60.0  # only reached if something hangs


_draft = Speculator.draft


def _no_draft(
    self: Speculator, text: Any, room: int, *, model: bool = False, host: bool = False
) -> Draft:
    return _draft(self, text, 0, host=host)


class _Peer:
    """The commands that this process accepts."""

    def __init__(self, client: p2pnet.Client) -> None:
        self._client = client
        self._networks: dict[str, Network] = {}
        self._rng = np.random.default_rng(0)
        self._serving: Generator[Serving, None, None] | None = None

    def wait(self, nodes: int) -> dict[str, Any]:
        """Waits until `nodes` members have measured their speed and bandwidth."""
        until = time.monotonic() + _WAIT_S
        while True:
            alive = [row for row in self._client.members() if row["state"] == "alive"]
            offered = [row["capabilities"] for row in alive]
            has_bandwidth = [
                capabilities["up_bytes_per_s"] + capabilities["near_bytes_per_s"] > 0
                for capabilities in offered
            ]
            is_measured = [capabilities["matmul_gflops"] > 0 for capabilities in offered]
            if sum(is_measured) >= nodes and (nodes == 1 or sum(has_bandwidth) >= nodes):
                return {}
            if time.monotonic() > until:
                raise TimeoutError(f"{len(alive)} of {nodes} nodes are here")
            time.sleep(0.1)

    def plan(self, spec: dict[str, Any], samples: int) -> dict[str, Any]:
        """The forecast of `p2pnet plan` for a network."""
        graph = regrouped(load_spec(spec)).to_json()
        request = control_pb2.PlanRequest(graph=graph, batch_size=samples)
        asked = self._client.session.ask_node(request, _WAIT_S)
        found: dict[str, Any] = json.loads(self._client.run(asked).json)
        return {"predicted": found["predicted"], "copies": found["copies"]}

    def submit(self, spec: dict[str, Any], **terms: Any) -> dict[str, Any]:
        """Submits a network; returns the hosts of its VNodes."""
        network = self._client.submit(spec, **terms)
        self._networks[network.name] = network
        return {"hosts": _hosts(network)}

    def submit_language(self, name: str, settings: dict[str, Any], **terms: Any) -> dict[str, Any]:
        """Submits the transformer of `language`. The hosts initialize its weights."""
        from benchmarks.peers.language import CONTEXT, Language
        from p2pnet.from_torch.models import spec_of

        spec = spec_of(
            Language(),
            name=name,
            loss="CrossEntropyLoss",
            optimizer={"type": "SGD", "lr": 1e-3},
            input_shape=[CONTEXT],
            **settings,
        )
        samples = settings["batch_max"]
        return {**self.plan(spec, samples), **self.submit(spec, **terms)}

    def import_model(self, path: str, name: str, **how: Any) -> dict[str, Any]:
        """Imports a language model, and waits for its first token."""
        how = {"context": 2048, **how}
        self._networks[name] = self._client.import_model(path, name=name, **how)
        self.write(name, texts=1, tokens=1)
        return {"hosts": _hosts(self._networks[name])}

    def write(
        self,
        name: str,
        texts: int,
        tokens: int,
        prompt: int = 20,
        text: str = "",
        guess: bool = False,
        temperature: float = 0.0,
    ) -> dict[str, Any]:
        """Generates `texts` completions concurrently; returns tokens per second.

        The prompt is `text`, or `prompt` random tokens. `guess` enables speculative decoding.
        """
        begin = self._rng.integers(100, 10_000, (texts, prompt)).tolist()
        Speculator.draft = _draft if guess else _no_draft  # type: ignore[method-assign]
        sampling = Sampling(tokens=tokens, temperature=temperature, seed=1)

        async def one(writer: TextGenerator, text: Any) -> int:
            async with aclosing(writer.write(text, sampling)) as pieces:
                return [piece.tokens async for piece in pieces][-1]

        async def every() -> int:
            writer = await self._networks[name]._twin.writer()
            if text:
                begin[:] = [writer.tokenizer.encode(text)] * texts
            else:  # ignore stop tokens, as the other systems do
                vars(writer.tokenizer)["ends"] = frozenset()
            return sum(await asyncio.gather(*(one(writer, text) for text in begin)))

        began = time.perf_counter()
        written = self._client.run(every(), _WRITE_S)
        return {"per_second": written / (time.perf_counter() - began)}

    def forward(self, name: str, samples: int, limit_s: float) -> dict[str, Any]:
        """Times sequential inference calls."""
        network, (x, _) = self._networks[name], self._batch(name, samples)
        network(x)
        return {"took_ms": timing.each(lambda: network(x), limit_s)}

    def train(self, name: str, samples: int, limit_s: float) -> dict[str, Any]:
        """Times training steps, each of which waits for the previous one."""
        network, (x, y) = self._networks[name], self._batch(name, samples)
        network.train_step(x, y)
        took_ms = timing.each(lambda: network.train_step(x, y), limit_s)
        network.finish()
        return {"took_ms": took_ms}

    def train_through(self, name: str, samples: int, steps: int) -> dict[str, Any]:
        """Trains with `Network.train`, which pipelines steps; returns when each was decided."""
        batch = self._batch(name, samples)
        decided: list[float] = []
        self._networks[name].train(
            (batch for _ in range(steps)),
            on_step=lambda step, loss: decided.append(time.perf_counter()),
        )
        return {"decided_s": decided}

    def trained(self, name: str) -> dict[str, Any]:
        """Returns a network's digest, and its number of micro-batches."""
        network = self._networks[name]
        return {"digest": network.digest(), "micro_batches": network.graph.micro_batches}

    def train_in_rounds(self, name: str, samples: int, steps: int) -> dict[str, Any]:
        """Trains in rounds on a text; returns when each round was committed."""
        decided: list[float] = []
        self._networks[name].train(
            f"python-reference:train[:{samples * steps}]",
            batch_size=samples,
            on_step=lambda step, loss: decided.append(time.perf_counter()),
        )
        return {"decided_s": decided}

    def at_once(self, name: str, samples: int, callers: int, limit_s: float) -> dict[str, Any]:
        """Runs inference from concurrent callers; returns calls per second."""
        network, (x, _) = self._networks[name], self._batch(name, samples)
        network(x)
        return {"per_second": timing.at_once([lambda: network(x)] * callers, limit_s)}

    def serve(self, name: str, copies: int) -> dict[str, Any]:
        """Asks `copies` more peers to serve a network for one lease; 0 stops them."""
        if self._serving is not None:
            self._serving.close()
            self._serving = None
        if copies:
            self._serving = self._networks[name].serve(copies)
            while len(next(self._serving).peers) < copies:
                pass
        info = self._networks[name].info
        while len(self._client.run(self._client.session.who_serves(info))) != copies:
            time.sleep(0.1)  # until the local node has seen the change
        self._networks[name] = self._client.network(name)  # a new handle looks the servers up again
        return {}

    def used(self, name: str) -> dict[str, Any]:
        """Counts a network's hosts, including those of replicas."""
        return {"hosts": len({row["peer_id"] for row in self._networks[name].locate()})}

    def cancel(self, name: str) -> dict[str, Any]:
        """Cancels a network."""
        self._networks.pop(name).cancel()
        return {}

    def _batch(self, name: str, samples: int) -> tuple[Any, Any]:
        graph = self._networks[name].graph
        (spec,) = graph.inputs.values()
        if spec.dtype == "int64":
            tokens = self._rng.integers(0, 256, (2, samples, *spec.shape))
            return tokens[0], tokens[1]
        x = self._rng.standard_normal((samples, *spec.shape), dtype=np.float32)
        y = self._rng.standard_normal((samples, *graph.target.shape), dtype=np.float32)
        return x, y


def _hosts(network: Network) -> dict[str, str]:
    """Waits until the DHT has the host of every VNode, and returns them."""
    until = time.monotonic() + _WAIT_S
    while True:
        hosts = {row["vnode"]: row["peer_id"] for row in network.locate() if row["role"] != STANDBY}
        if set(network.graph.vnodes()) <= set(hosts):
            return hosts
        if time.monotonic() > until:
            raise TimeoutError(f"the DHT has {len(hosts)} of {len(network.graph.vnodes())} VNodes")
        time.sleep(0.1)


def main(data_dir: str) -> None:
    """Executes commands until stdin closes."""
    with p2pnet.Client(data_dir=data_dir) as client:
        peer = _Peer(client)
        control.write_reply(ready=True)
        while command := control.listen():
            do = getattr(peer, command.pop("do"))
            control.write_reply(**do(**command))


if __name__ == "__main__":
    main(sys.argv[1])
