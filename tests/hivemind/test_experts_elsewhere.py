"""A gateway does not offer experts that its networks use from hivemind servers."""

from __future__ import annotations

from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.spec import load_spec
from p2pnet.hivemind.experts.uids import external_uids


def network(name: str, *uids: str) -> CompiledGraph:
    wide = {"in_features": 4, "out_features": 4}
    theirs = [
        {"id": f"theirs{number}", "type": "HivemindExpert", "config": {"uid": uid}}
        for number, uid in enumerate(uids)
    ]
    return load_spec(
        {
            "name": name,
            "inputs": {"x": {"shape": [4]}},
            "nodes": [{"id": "fc", "type": "Linear", "config": wide}, *theirs],
            "loss": {"id": "loss", "type": "MSELoss"},
            "optimizer": {"type": "SGD", "lr": 0.1},
        }
    )


def test_external_experts_are_listed_by_uid() -> None:
    mixed, plain = network("ffn", "ffn.0", "theirs.1.2"), network("plain")
    assert external_uids([plain, mixed]) == {"ffn.0": "ffn", "theirs.1.2": "ffn"}
    assert external_uids([plain]) == {}
