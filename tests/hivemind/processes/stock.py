"""A stock hivemind peer in its own process, controlled by JSON lines on stdin.

    stock.py '{"peers": [...], "server": {"uids": [...], "cls": "linear", ...}}'

The peer is a `hivemind.DHT`, and with `server` also a `hivemind.moe.Server`. Each command is
numbered and runs in a thread, so several can be in flight. Its reply has the same number, and
`error` on failure. Arrays are base64 npy, or {"zeros": shape} to avoid sending large ones.
"""

from __future__ import annotations

import base64
import io
import json
import os
import sys
import threading
import time
import warnings
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import numpy as np
import torch
from hivemind.dht import DHT
from hivemind.dht.node import DHTNode
from hivemind.dht.routing import DHTID
from hivemind.moe import RemoteExpert
from hivemind.moe.client.beam_search import MoEBeamSearcher
from hivemind.moe.server import Server, get_experts
from hivemind.moe.server.layers import register_expert_class
from hivemind.utils import get_dht_time

AT_ONCE_MAX = 32


@register_expert_class("linear", lambda batch_size, hidden: torch.empty(batch_size, hidden))
class Linear(torch.nn.Linear):
    """One Linear; hivemind itself brings `ffn` and other classes."""

    def __init__(self, hidden: int) -> None:
        super().__init__(hidden, hidden)


class SGD:
    """Plain SGD. torch's optimizer would first spend seconds importing its compiler."""

    def __init__(self, parameters: Iterable[torch.nn.Parameter], lr: float) -> None:
        self._parameters, self._lr = list(parameters), lr

    def step(self) -> None:
        """Applies one update."""
        with torch.no_grad():
            for each in self._parameters:
                assert each.grad is not None
                each -= self._lr * each.grad

    def zero_grad(self) -> None:
        """Clears the gradients."""
        for each in self._parameters:
            each.grad = None


class Peer:
    """The peer. Every public method is a command.

    `DHT` is reached through one pipe, hence the lock; expert calls run concurrently.
    """

    def __init__(self, peers: Sequence[str], server: dict[str, Any] | None = None) -> None:
        no_nat = {"auto_nat": False, "nat_port_map": False, "use_relay": False}
        self._server: Server | None = None
        if server is None:
            self._dht = DHT(initial_peers=list(peers), start=True, **no_nat)
        else:
            torch.manual_seed(server["seed"])
            self._server = Server.create(
                expert_uids=server["uids"],
                expert_cls=server["cls"],
                hidden_dim=server["hidden"],
                num_handlers=1,
                optim_cls=partial(SGD, lr=server["lr"]),
                initial_peers=list(peers),
                device="cpu",
                update_period=2.0,
                expiration=10.0,
                start=True,
                **no_nat,
            )
            self._dht = self._server.dht
        self._lock = threading.Lock()
        self._experts: dict[str, RemoteExpert] = {}

    def addrs(self) -> dict[str, Any]:
        """Its multiaddrs."""
        with self._lock:
            addrs = self._dht.get_visible_maddrs()
            return {"addrs": [str(addr) for addr in addrs], "peer_id": str(self._dht.peer_id)}

    def get(self, key: str) -> dict[str, Any]:
        """`found`: [value, seconds to expiry], per sub-key if there are any, or None."""
        with self._lock:
            found = self._dht.get(key, latest=True)
        if found is None:
            return {"found": None}
        if isinstance(found.value, dict):
            return {"found": {str(sub): _shown(item) for sub, item in found.value.items()}}
        return {"found": _shown(found)}

    def store(
        self, key: str, value: Any, for_s: float, subkey: str | None = None
    ) -> dict[str, Any]:
        """`stored`: whether a peer accepted it. Bytes are given as {"bytes": base64}."""
        if isinstance(value, dict) and "bytes" in value:
            value = base64.b64decode(value["bytes"])
        with self._lock:
            return {"stored": bool(self._dht.store(key, value, get_dht_time() + for_s, subkey))}

    def litter(self, keys: Sequence[str], for_s: float, size_bytes: int = 3) -> dict[str, Any]:
        """Stores undecodable values under the keys. `taken`: the number of accepted stores."""
        with self._lock:
            strew = partial(_store_garbage, keys=list(keys), for_s=for_s, size_bytes=size_bytes)
            return {"taken": self._dht.run_coroutine(strew)}

    def experts(self, uids: Sequence[str]) -> dict[str, Any]:
        """`peers`: each expert's server according to hivemind's get_experts, or None."""
        with self._lock:
            found = get_experts(self._dht, list(uids))
        for uid, expert in zip(uids, found, strict=True):
            if expert is not None:
                self._experts[uid] = expert
        return {"peers": [None if expert is None else str(expert.peer_id) for expert in found]}

    def beam(self, prefix: str, grid: Sequence[int], beam_size: int = 4) -> dict[str, Any]:
        """`uids`: the result of hivemind's beam search with uniform scores."""
        searcher = MoEBeamSearcher(self._dht, prefix, tuple(grid))
        with self._lock:
            found = searcher.find_best_experts([[0.0] * size for size in grid], beam_size)
        return {"uids": sorted(expert.uid for expert in found)}

    def info(self, uid: str) -> dict[str, Any]:
        """`info`: the expert's rpc_info, as text."""
        return {"info": {key: str(value) for key, value in self._expert(uid).info.items()}}

    def forward(self, uid: str, inputs: Sequence[Any]) -> dict[str, Any]:
        """`outputs` of an expert, and `took_s`."""
        given = [_tensor(raw) for raw in inputs]
        began = time.perf_counter()
        with torch.no_grad():
            outputs = self._expert(uid)(*given)
        took_s = time.perf_counter() - began
        return {"outputs": [_array(each) for each in _many(outputs)], "took_s": took_s}

    def backward(self, uid: str, inputs: Sequence[Any], gradients: Sequence[Any]) -> dict[str, Any]:
        """`outputs`, the inputs' `gradients` (None of integers), and `took_s` of both passes."""
        given = [_tensor(raw) for raw in inputs]
        for each in given:
            each.requires_grad_(each.is_floating_point())
        began = time.perf_counter()
        outputs = _many(self._expert(uid)(*given))
        torch.autograd.backward(outputs, [_tensor(raw) for raw in gradients])
        took_s = time.perf_counter() - began
        return {
            "outputs": [_array(each) for each in outputs],
            "gradients": [None if each.grad is None else _array(each.grad) for each in given],
            "took_s": took_s,
        }

    def weights(self, uid: str) -> dict[str, Any]:
        """`weights` of an expert that is served here."""
        assert self._server is not None
        state = self._server.module_backends[uid].module.state_dict()
        return {"weights": {name: _array(tensor) for name, tensor in state.items()}}

    def _expert(self, uid: str) -> RemoteExpert:
        if uid not in self._experts and self.experts([uid])["peers"] == [None]:
            raise LookupError(f"no expert {uid} in the DHT")
        return self._experts[uid]


async def _store_garbage(
    _: DHT, node: DHTNode, keys: Sequence[str], for_s: float, size_bytes: int
) -> int:
    taken = 0
    for key in map(DHTID.generate, keys):
        nearest = await node.find_nearest_nodes([key], exclude_self=True)
        for peer in nearest[key].values():
            garbage, expires = [b"\xc1" * size_bytes], [get_dht_time() + for_s]
            taken += (await node.protocol.call_store(peer, [key], garbage, expires)) == [True]
    return taken


def _tensor(raw: Any) -> torch.Tensor:
    if isinstance(raw, dict):
        return torch.zeros(raw["zeros"])
    return torch.from_numpy(np.load(io.BytesIO(base64.b64decode(raw))))


def _array(tensor: torch.Tensor) -> str:
    file = io.BytesIO()
    np.save(file, tensor.detach().numpy())
    return base64.b64encode(file.getvalue()).decode()


def _many(outputs: Any) -> list[torch.Tensor]:
    return [outputs] if isinstance(outputs, torch.Tensor) else list(outputs)


def _shown(item: Any) -> list[Any]:
    value = item.value
    if isinstance(value, bytes):
        value = {"bytes": base64.b64encode(value).decode()}
    return [value, item.expiration_time - get_dht_time()]


def main() -> None:
    """Runs commands until stdin closes."""
    warnings.simplefilter("ignore")
    answers = os.dup(1)
    os.dup2(2, 1)  # send libraries' prints to stderr
    writing = threading.Lock()

    def reply(answer: dict[str, Any]) -> None:
        data = memoryview(json.dumps(answer).encode() + b"\n")
        with writing:
            while data:
                data = data[os.write(answers, data) :]

    def execute(number: int, do: Callable[..., dict[str, Any]], arguments: dict[str, Any]) -> None:
        try:
            reply({"number": number, **do(**arguments)})
        except Exception as error:
            reply({"number": number, "error": f"{type(error).__name__}: {error}"})

    torch.set_num_threads(1)  # like a p2pnet node
    peer = Peer(**json.loads(sys.argv[1]))
    reply(peer.addrs())
    with ThreadPoolExecutor(AT_ONCE_MAX) as threads:
        for line in sys.stdin:
            command = json.loads(line)
            threads.submit(
                execute, command["number"], getattr(peer, command["do"]), command["arguments"]
            )


if __name__ == "__main__":
    main()
