"""The networks that simulated swarms train, and their owner's key. Sans-I/O."""

from __future__ import annotations

from functools import lru_cache

from p2pnet.base.keys import MANIFEST, KeyPair, sha256
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.compiler import compile_graph
from p2pnet.graph.settings import Draft, Settings, TensorSpec
from p2pnet.v1 import common_pb2, records_pb2

OWNER_KEY = KeyPair.from_seed(sha256(b"owner"))


@lru_cache(maxsize=64)
def chain(
    name: str, vnodes: int, cut_every: int, replicas: int = 1, shards: int = 1
) -> CompiledGraph:
    """A chain of linear layers with `vnodes` VNodes, including the loss."""
    inputs = ["x", *(f"fc{number}" for number in range(1, vnodes - 1))]
    layer = {"in_features": 4, "out_features": 4}
    nodes = [
        Draft(f"fc{number}", "Linear", layer, (source,))
        for number, source in enumerate(inputs, start=1)
    ]
    return compile_graph(
        name=name,
        inputs={"x": TensorSpec((4,))},
        nodes=nodes,
        loss=Draft("loss", "CrossEntropyLoss", {}, (nodes[-1].id,)),
        optimizer="SGD",
        optimizer_config={"lr": 0.1},
        settings=Settings(
            cut_every=cut_every, replicas=replicas, lanes=shards, micro_batches=shards
        ),
    )


@lru_cache(maxsize=1024)
def manifest_of(
    name: str, spec_digest: bytes, log_replicas: tuple[str, ...], hosts_min: int = 0
) -> common_pb2.Signed:
    """A manifest signed by `OWNER_KEY` that allows any orchestrator."""
    manifest = records_pb2.Manifest(
        owner=OWNER_KEY.public_key,
        name=name,
        spec_digest=spec_digest,
        any_orchestrator=True,
        log_replicas=log_replicas,
        limits=records_pb2.Limits(hosts_min=hosts_min) if hosts_min else None,
    )
    return OWNER_KEY.sign(MANIFEST, manifest.SerializeToString(deterministic=True))
