"""Compiling specs, and the one-sentence error for each possible mistake."""

# ruff: noqa: E501 (a table)
from __future__ import annotations

import copy
from pathlib import Path
from typing import Any

import pytest
import yaml

import p2pnet
from p2pnet.errors import SpecError
from p2pnet.graph.compiler import from_json
from p2pnet.graph.spec import SPEC_BYTES_MAX, load_spec

DIGITS = Path(p2pnet.__file__).parent / "data" / "digits.yaml"
DIGITS_TEXT = DIGITS.read_text()


def digits(**changes: Any) -> dict[str, Any]:
    spec: dict[str, Any] = yaml.safe_load(DIGITS_TEXT)
    return spec | changes


def nodes(*changes: tuple[int, dict[str, Any]]) -> dict[str, Any]:
    """The digits spec with some nodes changed; None removes a key."""
    spec = digits()
    for index, change in changes:
        node = spec["nodes"][index] | change
        spec["nodes"][index] = {key: value for key, value in node.items() if value is not None}
    return spec


def test_a_path_a_mapping_and_a_text_give_the_same_graph() -> None:
    graph = load_spec(DIGITS)
    assert load_spec(str(DIGITS)) == graph
    assert load_spec(DIGITS_TEXT) == graph
    assert load_spec(digits()) == graph


def test_tutorial_spec_ships_with_the_package(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    assert load_spec(Path("digits")) == load_spec(DIGITS)
    (tmp_path / "digits").write_text("name: mine")
    with pytest.raises(SpecError, match="digits: "):
        load_spec("digits")


def test_a_node_without_inputs_takes_the_one_before_it() -> None:
    graph = load_spec(DIGITS)
    assert [(node.id, node.inputs) for node in (*graph.nodes, graph.loss)] == [
        ("fc1", ("x",)),
        ("act1", ("fc1",)),
        ("fc2", ("act1",)),
        ("skip", ("fc2", "x")),
        ("out", ("skip",)),
        ("loss", ("out", "y")),
    ]


def test_nodes_and_the_loss_may_be_in_groups() -> None:
    spec = nodes((0, {"group": "front"}), (1, {"group": "front"}))
    spec["loss"] |= {"group": "front"}
    graph = load_spec(spec)
    assert [graph.node(vnode).group for vnode in graph.vnodes()] == [
        "front", "front", "", "", "", "front",
    ]  # fmt: skip


def test_settings_are_read() -> None:
    graph = load_spec(digits(micro_batches=4, batch_max=64, clip_norm=1, staleness=2, codec="zstd"))
    assert (graph.micro_batches, graph.batch_max, graph.clip_norm, graph.staleness) == (
        4,
        64,
        1.0,
        2,
    )
    assert (graph.codec, graph.replicas, load_spec(digits(replicas=3)).replicas) == ("zstd", 1, 3)


def test_rounds_have_good_defaults() -> None:
    plain, graph = load_spec(digits()), load_spec(digits(rounds={}))
    assert (graph.rounds, graph.round_rate, graph.round_momentum) == (30, 1.0, 0.8)
    assert (graph.cut_every, load_spec(digits(rounds={"steps": 7})).cut_every) == (30, 7)
    assert from_json(graph.to_json()) == graph
    assert (plain.rounds, b"round" in plain.to_json()) == (0, False)  # as in earlier versions


def test_only_adam_warms_up_in_each_round_by_default() -> None:
    def warmup(optimizer: str, **rounds: int) -> int:
        return load_spec(digits(optimizer={"type": optimizer}, rounds=rounds)).round_warmup

    assert [warmup("AdamW", steps=steps) for steps in (4, 30, 500)] == [0, 6, 20]
    assert (warmup("SGD"), warmup("SGD", warmup=3), warmup("Adam", warmup=0)) == (0, 3, 0)
    with pytest.raises(SpecError, match="warmup must be 0 to the 30 steps of a round, not 31"):
        warmup("Adam", warmup=31)


def test_documented_specs_compile() -> None:
    text = (Path(__file__).parents[2] / "docs/swarm/torch_models.md").read_text()
    resnet, transformer, *_ = (part.partition("```")[0] for part in text.split("```yaml\n")[1:])
    rest = "name: n\noptimizer: {type: SGD, lr: 0.1}\n"
    image_spec = "inputs: {x: {shape: [16, 8, 8]}}\nloss: {id: loss, type: MSELoss}\n"
    assert load_spec(rest + image_spec + resnet).tensor("relu2").shape == (32, 4, 4)
    graph = load_spec(rest + transformer)
    assert graph.tensor("head").shape == (64, 96)
    assert graph.home("head") == "tokens"


def test_local_learning_adds_heads() -> None:
    graph = load_spec(digits(learning="local"))
    assert [node.id for node in graph.nodes] == [
        "fc1", "act1", "act1.head", "fc2", "skip", "skip.head", "out",
    ]  # fmt: skip
    assert "hidden" not in load_spec(digits(learning="local")).node("skip.head").param_shapes
    assert (
        "hidden.weight"
        in load_spec(digits(learning="local", head="mlp")).node("skip.head").param_shapes
    )


def test_loading_does_not_modify_its_argument() -> None:
    spec = digits()
    before = copy.deepcopy(spec)
    load_spec(spec)
    assert spec == before


def test_numbers_are_read_as_in_yaml_1_2() -> None:
    graph = load_spec(DIGITS_TEXT.replace("lr: 0.001", "lr: 1e-3"))
    assert graph == load_spec(DIGITS)


def test_nodes_may_be_listed_in_any_order() -> None:
    spec = digits()
    spec["nodes"] = [
        {"id": "b", "type": "Tanh", "inputs": ["a"]},
        {"id": "c", "type": "Add", "inputs": ["b", "a"]},
        {"id": "a", "type": "ReLU", "inputs": ["x"]},
    ]
    spec["loss"] = {"id": "loss", "type": "MSELoss", "inputs": ["c"]}
    assert load_spec(spec).vnodes() == ("a", "b", "c", "loss")


A, B = {"id": "a", "type": "Tanh"}, {"id": "b", "type": "Tanh"}

WRONG: list[tuple[str, Any, str]] = [
    (
        "shape",
        nodes((2, {"config": {"in_features": 100, "out_features": 64}})),
        "fc2: Linear expects in_features=100 values per sample, but act1 gives [128]",
    ),
    (
        "add",
        nodes((2, {"config": {"in_features": 128, "out_features": 32}})),
        "skip: Add expects inputs of the same shape, but fc2 gives [32] and x gives [64]",
    ),
    ("type", nodes((0, {"type": "Linaer"})), "fc1 has the unknown type 'Linaer': did you mean Linear"),
    ("far type", nodes((0, {"type": "Zyx9"})), "fc1 has the unknown type 'Zyx9': use one of the "),
    ("loss type", digits(loss={"id": "l", "type": "HingeLoss"}), "l has the unknown loss type"),
    ("optimizer", digits(optimizer={"type": "adam"}), "unknown type 'adam': did you mean Adam?"),
    (
        "cycle",
        digits(nodes=[A | {"inputs": ["b"]}, B | {"inputs": ["a"]}]),
        "the nodes form a cycle: a -> b -> a",
    ),
    ("self", digits(nodes=[A | {"inputs": ["a"]}]), "the nodes form a cycle: a -> a"),
    (
        "cycle behind",
        digits(nodes=[{"id": "c", "type": "Tanh", "inputs": ["b"]}, A | {"inputs": ["b"]},
                      B | {"inputs": ["a"]}]),
        "b -> a -> b",
    ),
    ("reference", nodes((3, {"inputs": ["fc22", "x"]})), "skip takes 'fc22', which is neither a node nor an "
     "input: did you mean fc2?"),
    ("target as input", nodes((3, {"inputs": ["fc2", "y"]})), "skip takes 'y', which is neither a node"),
    ("duplicate", nodes((1, {"id": "fc1"})), "two nodes have the same id fc1"),
    ("clash", nodes((1, {"id": "x"})), "an input and a node have the same id x"),
    ("loss clash", digits(loss={"id": "fc1", "type": "MSELoss"}), "a node and the loss have the same"),
    ("y", nodes((1, {"id": "y"})), "a node is named y, which is reserved for the loss's target"),
    ("id", nodes((1, {"id": "a/b"})), "the id of a node must be 1 to 64 letters"),
    ("dots", nodes((1, {"id": ".."})), "not begin with a dot"),
    ("name", digits(name="my net"), "name must be 1 to 64 letters"),
    ("missing", {k: v for k, v in digits().items() if k != "loss"}, "the spec has no loss"),
    ("no type", nodes((1, {"type": None})), "node act1 has no type"),
    ("no id", nodes((1, {"id": None})), "node number 2 has no id"),
    ("unknown key", digits(layers=[]), "the spec has the unknown key 'layers': it takes name, inputs"),
    ("node key", nodes((0, {"cfg": {}})), "node fc1 has the unknown key 'cfg': it takes id, type"),
    ("config key", nodes((0, {"config": {"in_features": 64, "outs": 2}})), "fc1 has the unknown config"),
    ("config", nodes((0, {"config": {"in_features": 64, "out_features": 0}})), "fc1 expects out_features "
     "to be a whole number from 1 to 2147483647, not 0"),
    ("config list", nodes((0, {"config": [1]})), "node fc1.config: expected a mapping, not [1]"),
    ("id number", nodes((0, {"id": 7})), "node number 1.id: expected text, not 7"),
    ("seed", digits(seed="one"), "seed: expected a whole number, not 'one'"),
    ("seed range", digits(seed=-1), "seed must be a whole number, 0 to"),
    ("rule", digits(learning="magic"), "learning must be chain or local, not 'magic'"),
    ("head", digits(head="linear"), "head needs learning: local"),
    ("head kind", digits(learning="local", head="deep"), "head must be linear or mlp, not 'deep'"),
    ("clip in local", digits(learning="local", clip_norm=1), "clip_norm needs learning: chain"),
    ("micro-batches", digits(micro_batches=65), "micro_batches must be a whole number, 1 to 64, not 65"),
    ("clip", digits(clip_norm="big"), "clip_norm: expected a number, not 'big'"),
    ("empty tied", nodes((1, {"tied": ""})), "act1 has an empty tied: give a name"),
    ("node codec", nodes((1, {"codec": "zip"})), "the codec of act1 must be one of auto, raw, zstd, fp16, int8, not 'zip'"),
    ("cut", digits(cut_every=0), "cut_every must be a number of steps"),
    ("no nodes", digits(nodes=[]), "nodes: must not be empty"),
    ("no inputs", digits(inputs={}), "inputs: must not be empty"),
    ("dtype", digits(inputs={"x": {"shape": [64], "dtype": "int8"}}), "input x: dtype must be float32"),
    ("shape zero", digits(inputs={"x": {"shape": [0]}}), "input x: a shape must be whole numbers above 0"),
    ("shape text", digits(inputs={"x": {"shape": "64"}}), "inputs.x.shape: expected a list, not '64'"),
    ("input key", digits(inputs={"x": {"size": [6]}}), "inputs.x"),
    ("lr", digits(optimizer={"type": "Adam", "lr": "fast"}), "optimizer expects lr to be a number"),
    ("opt key", digits(optimizer={"type": "Adam", "rate": 1}), "optimizer has the unknown config key"),
    ("no round", digits(rounds={"steps": 0}), "a round has at least 1 step"),
    ("long round", digits(rounds={"steps": 10_001}), "must be a number of steps, 1 to 10000"),
    ("round key", digits(rounds={"every": 9}), "rounds has the unknown key 'every': it takes steps, rate, momentum"),
    ("round rate", digits(rounds={"rate": 0}), "rounds: rate must be a number above 0"),
    ("round momentum", digits(rounds={"momentum": 1}), "rounds: momentum must be at least 0 and below 1"),
    ("rounds and cuts", digits(rounds={}, cut_every=5), "every round is committed: leave out cut_every"),
    ("rounds and staleness", digits(rounds={}, staleness=1), "trains in rounds has no staleness"),
    ("rounds and copies", digits(rounds={}, replicas=2), "trains in rounds has no lanes, replicas"),
    ("rounds and blocks", digits(rounds={}, learning="local"), "trains in rounds has no learning: local"),
    ("nesterov", digits(optimizer={"type": "SGD", "nesterov": True}), "nesterov=true needs a momentum"),
    ("arity", nodes((0, {"inputs": ["x", "x"]})), "fc1: Linear takes 1 input, not 2"),
    ("add one", nodes((3, {"inputs": ["fc2"]})), "skip: Add takes 2 to 64 inputs, not 1"),
    ("group", nodes((0, {"group": "a b"})), "the group of fc1 must be 1 to 64 letters"),
    ("no group", nodes((0, {"group": ""})), "fc1 has an empty group: give a name, or omit the key"),
    ("group number", nodes((0, {"group": 3})), "node fc1.group: expected text, not 3"),
    ("dead end", nodes((4, {"inputs": ["x"]})), "skip is unused: no node takes its output"),
    ("unused", digits(inputs={"x": {"shape": [64]}, "z": {"shape": [1]}}), "no node takes the input z"),
    ("loss input", digits(loss={"id": "l", "type": "MSELoss", "inputs": ["x"]}), "which is not a node"),
    ("huge", nodes((0, {"config": {"in_features": 64, "out_features": 2**31 - 1}}),
                   (1, {"type": "Linear", "config": {"in_features": 2**31 - 1,
                                                     "out_features": 2**31 - 1}})),
     "act1: Linear has too many parameters for any host"),
    ("number key", digits() | {5: 6}, "5: keys must be text"),
    ("a list", "- 1\n- 2\n", "a spec must be a mapping with name, inputs"),
    ("empty", "\n", "a spec must be a mapping"),
    ("not YAML", "name: [\nx", "is not YAML: "),
    ("alias", "a: &a [1]\nb: *a\n", "a spec must not have YAML aliases (*a)"),
    ("deep", "\n" + "[" * 100 + "]" * 100, "nested deeper than 16 levels"),
    ("twice", "name: a\nname: b\n", "duplicate key in the mapping that begins in line 1"),
    ("unhashable", "? [a]\n: 1\n", "is not YAML: found unhashable key"),
    ("tag", "a: !!python/object:os.system x\n", "is not YAML: could not determine a constructor"),
    ("bad date", "a: 2024-99-99\n", "is not YAML: "),
    ("large", "\n" + "#" * SPEC_BYTES_MAX, "at most 1 MiB"),
]  # fmt: skip


@pytest.mark.parametrize(
    ("source", "words"), [pytest.param(source, words, id=name) for name, source, words in WRONG]
)
def test_errors_are_one_sentence(source: Any, words: str) -> None:
    with pytest.raises(SpecError) as error:
        load_spec(source)
    assert words in str(error.value)
    assert "\n" not in str(error.value)
    assert len(str(error.value)) < 400


def test_errors_name_the_file(tmp_path: Path) -> None:
    path = tmp_path / "net.yaml"
    for content, words in [
        (DIGITS_TEXT.replace("ReLU", "RELU").encode(), "act1 has the unknown type 'RELU'"),
        (DIGITS_TEXT.replace("nodes:", "noeds:").encode(), "no nodes: write it so, not 'noeds'"),
        (b"a: \xff", "is not YAML: line 1 is not UTF-8"),
        (b"\x00\x01", "is not YAML"),
        (bytes(SPEC_BYTES_MAX + 1), "at most 1 MiB"),
    ]:
        path.write_bytes(content)
        with pytest.raises(SpecError) as error:
            load_spec(path)
        assert str(error.value).startswith(f"{path}: ")
        assert words in str(error.value)
    with pytest.raises(SpecError, match=r"nowhere\.yaml: no such file"):
        load_spec("nowhere.yaml")
    with pytest.raises(SpecError, match="is a directory: give the path of a spec"):
        load_spec(tmp_path)


def test_spec_is_read_as_editors_save_it(tmp_path: Path) -> None:
    plain = load_spec(DIGITS_TEXT)
    path = tmp_path / "net.yaml"
    for saved in (
        DIGITS_TEXT.encode("utf-16"),
        DIGITS_TEXT.encode("utf-8-sig"),
        DIGITS_TEXT.replace("\n", "\r\n").encode(),
        DIGITS_TEXT.replace("learning: chain", "learning:\u00a0Chain").encode(),
    ):
        path.write_bytes(saved)
        assert load_spec(path) == plain


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("seed: 010", "010 in line 1 is octal in YAML: write 10 without a zero"),
        ("head: no", "not False .*put it in quotes"),
    ],
)
def test_yaml_pitfalls_are_explained(line: str, message: str) -> None:
    with pytest.raises(SpecError, match=message):
        load_spec(f"{line}\n{DIGITS_TEXT}")
