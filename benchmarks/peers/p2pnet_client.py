"""A client of a p2pnet swarm, as a process that is driven over a pipe.

    python -m benchmarks.peers.p2pnet_client DATA_DIR

It goes through the node of that data directory, and straight to the hosts.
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
from benchmarks.peers import talk, timing
from p2pnet.client import Network
from p2pnet.client.inference.routing import STANDBY
from p2pnet.client.inference.serving import Serving
from p2pnet.features.language.generation.generator import Writer
from p2pnet.features.language.generation.sampling import Sampling
from p2pnet.features.language.generation.speculative_decoding import Guess, Guesser
from p2pnet.graph.colocation import regrouped
from p2pnet.graph.spec import load_spec
from p2pnet.v1 import control_pb2

_WRITE_S = 200.0
_WAIT_S = 60.0  # a deadline that only a bug meets


_guess = Guesser.guess


def _no_guess(
    self: Guesser, text: Any, room: int, *, small: bool = False, host: bool = False
) -> Guess:
    return _guess(self, text, 0, host=host)


class _Peer:
    """What it can be told to do; one network at a time is in its hands."""

    def __init__(self, client: p2pnet.Client) -> None:
        self._client = client
        self._networks: dict[str, Network] = {}
        self._rng = np.random.default_rng(0)
        self._serving: Generator[Serving, None, None] | None = None

    def wait(self, nodes: int) -> dict[str, Any]:
        """Until so many nodes are here and have measured their speed, and their lines."""
        until = time.monotonic() + _WAIT_S
        while True:
            alive = [row for row in self._client.members() if row["state"] == "alive"]
            lent = [row["capabilities"] for row in alive]
            lines = [it["up_bytes_per_s"] + it["near_bytes_per_s"] > 0 for it in lent]
            is_measured = [it["matmul_gflops"] > 0 for it in lent]
            if sum(is_measured) >= nodes and (nodes == 1 or sum(lines) >= nodes):
                return {}
            if time.monotonic() > until:
                raise TimeoutError(f"{len(alive)} of {nodes} nodes are here")
            time.sleep(0.1)

    def plan(self, spec: dict[str, Any], samples: int) -> dict[str, Any]:
        """What `p2pnet plan` forecasts for a network."""
        graph = regrouped(load_spec(spec)).to_json()
        request = control_pb2.PlanRequest(graph=graph, batch_size=samples)
        asked = self._client.session.ask_node(request, _WAIT_S)
        found: dict[str, Any] = json.loads(self._client.run(asked).json)
        return {"predicted": found["predicted"], "copies": found["copies"]}

    def submit(self, spec: dict[str, Any], **terms: Any) -> dict[str, Any]:
        """Submits a network; where its VNodes are."""
        network = self._client.submit(spec, **terms)
        self._networks[network.name] = network
        return {"hosts": _hosts(network)}

    def submit_language(self, name: str, settings: dict[str, Any], **terms: Any) -> dict[str, Any]:
        """Submits the transformer of `language`, with new weights: hosts make them themselves."""
        from benchmarks.peers.language import CONTEXT, Language
        from p2pnet.client.from_torch.models import spec_of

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
        """Makes a network of a published language model, which has begun to answer then."""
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
        """Has a model continue so many texts at once; tokens a second.

        The texts are `prompt` random tokens, or `text`. Without `guess`, no token is guessed.
        """
        begin = self._rng.integers(100, 10_000, (texts, prompt)).tolist()
        Guesser.guess = _guess if guess else _no_guess  # type: ignore[method-assign]
        sampling = Sampling(tokens=tokens, temperature=temperature, seed=1)

        async def one(writer: Writer, text: Any) -> int:
            async with aclosing(writer.write(text, sampling)) as pieces:
                return [piece.tokens async for piece in pieces][-1]

        async def every() -> int:
            writer = await self._networks[name]._twin.writer()
            if text:
                begin[:] = [writer.tokenizer.encode(text)] * texts
            else:  # as with the rivals, none ends early
                vars(writer.tokenizer)["ends"] = frozenset()
            return sum(await asyncio.gather(*(one(writer, text) for text in begin)))

        began = time.perf_counter()
        written = self._client.run(every(), _WRITE_S)
        return {"a_second": written / (time.perf_counter() - began)}

    def forward(self, name: str, samples: int, limit_s: float) -> dict[str, Any]:
        """Inference, one call after another."""
        network, (x, _) = self._networks[name], self._batch(name, samples)
        network(x)
        return {"took_ms": timing.each(lambda: network(x), limit_s)}

    def train(self, name: str, samples: int, limit_s: float) -> dict[str, Any]:
        """Training steps, each when the one before is decided."""
        network, (x, y) = self._networks[name], self._batch(name, samples)
        network.train_step(x, y)
        took_ms = timing.each(lambda: network.train_step(x, y), limit_s)
        network.finish()
        return {"took_ms": took_ms}

    def train_through(self, name: str, samples: int, steps: int) -> dict[str, Any]:
        """Training as `Network.train` does it, with steps in flight; when each was decided, s."""
        batch = self._batch(name, samples)
        decided: list[float] = []
        self._networks[name].train(
            (batch for _ in range(steps)),
            on_step=lambda step, loss: decided.append(time.perf_counter()),
        )
        return {"decided_s": decided}

    def train_apart(self, name: str, samples: int, steps: int) -> dict[str, Any]:
        """Has the peers of a network train in rounds on a text; when each was committed, s."""
        decided: list[float] = []
        self._networks[name].train(
            f"python-reference:train[:{samples * steps}]",
            batch_size=samples,
            on_step=lambda step, loss: decided.append(time.perf_counter()),
        )
        return {"decided_s": decided}

    def at_once(self, name: str, samples: int, callers: int, limit_s: float) -> dict[str, Any]:
        """Inference by so many callers at once; calls a second."""
        network, (x, _) = self._networks[name], self._batch(name, samples)
        network(x)
        return {"a_second": timing.at_once([lambda: network(x)] * callers, limit_s)}

    def serve(self, name: str, copies: int) -> dict[str, Any]:
        """Has so many other peers answer for a network, for LEASE_S; 0: those there stop."""
        if self._serving is not None:
            self._serving.close()
            self._serving = None
        if copies:
            self._serving = self._networks[name].serve(copies)
            while len(next(self._serving).peers) < copies:
                pass
        info = self._networks[name].info
        while len(self._client.run(self._client.session.who_serves(info))) != copies:
            time.sleep(0.1)  # until the local node has heard
        self._networks[name] = self._client.network(name)  # it asks anew who answers
        return {}

    def used(self, name: str) -> dict[str, Any]:
        """How many hosts a network has, those of copies included."""
        return {"hosts": len({row["peer_id"] for row in self._networks[name].locate()})}

    def cancel(self, name: str) -> dict[str, Any]:
        """Ends a network."""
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
    """The host of each VNode, once the DHT has them all."""
    until = time.monotonic() + _WAIT_S
    while True:
        hosts = {row["vnode"]: row["peer_id"] for row in network.locate() if row["role"] != STANDBY}
        if set(network.graph.vnodes()) <= set(hosts):
            return hosts
        if time.monotonic() > until:
            raise TimeoutError(f"the DHT has {len(hosts)} of {len(network.graph.vnodes())} VNodes")
        time.sleep(0.1)


def main(data_dir: str) -> None:
    """Does what it is told to until its driver is gone."""
    with p2pnet.Client(data_dir=data_dir) as client:
        peer = _Peer(client)
        talk.say(ready=True)
        while command := talk.listen():
            do = getattr(peer, command.pop("do"))
            talk.say(**do(**command))


if __name__ == "__main__":
    main(sys.argv[1])
