"""Operations of language models by ONNX Runtime, which the extra `fast` installs.

Its products read int4 and int8 weights as they are, and round what they multiply them with to 8
bits, in groups of 32 values, as llama.cpp does. Everything else is computed in float32, each in one
call where torch needs many. All raise ImportError, or another exception where the version lacks
an operation.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cache, lru_cache, partial
from typing import Any

import numpy as np

from p2pnet.hops.tensors import Array
from p2pnet.vnode.packing import GROUP
from p2pnet.vnode.tapes import Step

_OPSET, _FORMAT = 17, 9  # of ONNX, which all versions know that have the kernel for 8 bits
_WHOLE = 4  # the accuracy level at which sums are of integers
_ITS_OWN = ("MatMulNBits", "GroupQueryAttention", "QuickGelu", "FastGelu", "Gelu")
_COUNTS = ("last", "longest")  # the inputs that are int32
_KINDS_MAX = 64  # of operations without weights

_shared = False  # see `share_threads`


class _Graph:
    """Operations, each of which gets the names of its inputs and gives those of its outputs."""

    def __init__(self) -> None:
        self._nodes: list[Any] = []
        self._constants: list[Any] = []

    def do(self, kind: str, *inputs: str | Array, outputs: int = 1, **settings: Any) -> list[str]:
        from onnx import helper

        names = [f"{len(self._nodes)}.{number}" for number in range(outputs)]
        taken = [it if isinstance(it, str) else self._constant(it) for it in inputs]
        domain = "com.microsoft" if kind in _ITS_OWN else ""
        self._nodes.append(helper.make_node(kind, taken, names, domain=domain, **settings))
        return names

    def one(self, kind: str, *inputs: str | Array, **settings: Any) -> str:
        return self.do(kind, *inputs, **settings)[0]

    def _constant(self, array: Array) -> str:
        from onnx import numpy_helper

        name = f"constant {len(self._constants)}"
        self._constants.append(numpy_helper.from_array(array, name))
        return name

    def session(self, inputs: Sequence[str], outputs: Sequence[str]) -> Any:
        """What computes it: without the class around that, which is as slow as a small product."""
        import onnxruntime
        from onnx import TensorProto, helper

        def told(name: str) -> Any:
            kind = TensorProto.INT32 if name in _COUNTS else TensorProto.FLOAT
            return helper.make_tensor_value_info(name, kind, None)

        ends = [*map(told, inputs)], [*map(told, outputs)]
        graph = helper.make_graph(self._nodes, "call", *ends, self._constants)
        versions = [helper.make_opsetid("", _OPSET), helper.make_opsetid("com.microsoft", 1)]
        model = helper.make_model(graph, opset_imports=versions, ir_version=_FORMAT)
        here = ["CPUExecutionProvider"]
        return onnxruntime.InferenceSession(model.SerializeToString(), options(), here)._sess


class Operation:
    """Computes the one output of a session of the input "x", and of others that are `given`."""

    def __init__(self, session: Any, **given: Array) -> None:
        self._session, self._given = session, given
        self._wanted = [session.outputs_meta[0].name]

    def __call__(self, x: Array) -> Array:
        found: Array = self._session.run(self._wanted, {"x": x, **self._given}, None)[0]
        return found

    def bound(self, found: Array, x: Array) -> Step:
        """See `Tape`."""
        inputs = {name: _address(it) for name, it in {"x": x, **self._given}.items()}
        return _bound(self._session, inputs, [_address(found)])


_Address = tuple[Any, Sequence[int], int]  # of an array: its dtype, its shape, and where it begins


def _address(array: Array) -> _Address:
    return array.dtype.type, array.shape, array.ctypes.data


def _bound(session: Any, inputs: Mapping[str, _Address], outputs: Sequence[_Address]) -> Step:
    """Computes in memory that the caller keeps."""
    import onnxruntime

    library = onnxruntime.capi._pybind_state  # without the classes around it
    cpu = library.OrtDevice(library.OrtDevice.cpu(), library.OrtDevice.default_memory(), 0)
    binding = library.SessionIOBinding(session)
    for name, it in inputs.items():
        binding.bind_input(name, cpu, *it)
    for told, it in zip(session.outputs_meta, outputs, strict=True):
        binding.bind_output(told.name, cpu, *it)
    return partial(session.run_with_iobinding, binding, None)


def share_threads(count: int) -> None:
    """Makes threads for all calls of this process, which then can have no others."""
    import onnxruntime

    global _shared
    if count > 1 and not _shared:
        onnxruntime.set_global_thread_pool_sizes(count, 1)
        _shared = True


def options() -> Any:
    """Those of a session in this process."""
    import onnxruntime

    chosen = onnxruntime.SessionOptions()
    chosen.log_severity_level = 4  # errors are raised
    chosen.enable_cpu_mem_arena = False  # it would keep the largest output of each call
    chosen.enable_mem_pattern = False  # it would keep a plan for each length of a text
    if _shared:
        chosen.use_per_session_threads = False
    else:
        chosen.intra_op_num_threads = 1
    return chosen


def product_of(
    values: Array, scales: Array, rest: Array | None, lacks: int, bias: Array | None
) -> Operation:
    """Multiplies float32 [..., columns] with a matrix, and adds a bias.

    Args:
        values: uint8 [outputs, groups, bytes of a group], of 4 or 8 bits each, whose middle is 0.
        scales, rest: float32 [outputs, groups], by which a group is multiplied, and what is added.
        lacks: how many of the last group's columns are none.
    """
    graph, x = _Graph(), "x"
    outputs, groups, size = values.shape
    found = graph.one(
        "MatMulNBits", x, values, scales, N=outputs, K=groups * GROUP - lacks,
        bits=8 * size // GROUP, block_size=GROUP, accuracy_level=_WHOLE,
    )  # fmt: skip
    if rest is not None:
        shape = graph.one("Concat", graph.one("Shape", x, end=-1), _whole(-1, GROUP), axis=0)
        sums = graph.one("ReduceSum", graph.one("Reshape", x, shape), _whole(-1), keepdims=0)
        found = graph.one("Add", found, graph.one("MatMul", sums, np.ascontiguousarray(rest.T)))
    if bias is not None:
        found = graph.one("Add", found, bias)
    return Operation(graph.session([x], [found]))


def norm_of(weight: Array, eps: float) -> Operation:
    """RMSNorm over the last dimension."""
    return Operation(_norm(eps), weight=weight)


@lru_cache(_KINDS_MAX)
def _norm(eps: float) -> Any:
    graph = _Graph()
    found = graph.do("SimplifiedLayerNormalization", "x", "weight", axis=-1, epsilon=eps)
    return graph.session(["x", "weight"], found)


GATES: Mapping[str, tuple[str, dict[str, Any]]] = {
    "silu": ("QuickGelu", {"alpha": 1.0}),
    "gelu_tanh": ("FastGelu", {}),
    "gelu": ("Gelu", {}),
}


@cache
def gate_of(activation: str) -> Operation:
    """One of GATES of the first half of the last dimension, times the second."""
    graph, (kind, settings) = _Graph(), GATES[activation]
    gate, up = graph.do("Split", "x", outputs=2, axis=-1)
    return Operation(graph.session(["x"], graph.do("Mul", graph.one(kind, gate, **settings), up)))


@cache
def activation_of(activation: str) -> Operation:
    """One of GATES."""
    graph, (kind, settings) = _Graph(), GATES[activation]
    return Operation(graph.session(["x"], graph.do(kind, "x", **settings)))


@dataclass(frozen=True, slots=True)
class Heads:
    """The form of a causal attention.

    Attributes:
        queries, keys: how many heads there are of each, of `size` values.
        window: how many tokens each one sees at most; 0: all.
        eps: of the norms of queries and keys; None: there are none.
    """

    queries: int
    keys: int
    size: int
    window: int = 0
    eps: float | None = None
    turns: bool = False
    sinks: bool = False


class Attention:
    """Attends to one cache, into which it writes the keys and values of the next tokens.

    Args:
        given: as `heads` needs them: "q_norm", "k_norm", "sinks"; "cos" and "sin" of each position
            for which there is room.
        kept: the addresses of keys and of values. Their owner keeps them while this is called.
        form: theirs, [sequences, heads, room, size] of float32.
        tokens: that each sequence gets with a call.
    """

    def __init__(
        self,
        heads: Heads,
        given: Mapping[str, Array],
        kept: Sequence[int],
        form: Sequence[int],
        tokens: int,
    ) -> None:
        part = (form[0], tokens)
        self._x = np.empty((*part, (heads.queries + 2 * heads.keys) * heads.size), np.float32)
        self._found = np.empty((*part, heads.queries * heads.size), np.float32)
        self._last, self._longest = np.empty(form[0], np.int32), np.empty(1, np.int32)
        self._inputs = {"x": self._x, "last": self._last, "longest": self._longest, **given}
        keys, values = ((np.float32, form, address) for address in kept)
        inputs = {name: _address(it) for name, it in self._inputs.items()}
        inputs |= {"keys": keys, "values": values}
        self._run = _bound(_attention(heads), inputs, [_address(self._found), keys, values])

    def __call__(self, x: Array, ends: Sequence[int]) -> Array:
        """The output, until the next call, for queries, keys and values side by side.

        `ends`: how many tokens each sequence has with these.
        """
        self._x[...] = x
        for row, end in enumerate(ends):
            self._last[row] = end - 1
        self._longest[0] = max(ends)
        self._run()
        return self._found


@lru_cache(_KINDS_MAX)
def _attention(heads: Heads) -> Any:
    graph, parts, norms = _Graph(), ["x", "", ""], []
    if heads.eps is not None:
        sizes = _whole(heads.queries, heads.keys, heads.keys) * heads.size
        parts, norms = graph.do("Split", "x", sizes, outputs=3, axis=-1), ["q_norm", "k_norm"]
        for place, weight in enumerate(norms):
            apart = graph.one("Reshape", parts[place], _whole(0, 0, -1, heads.size))
            apart = graph.one(
                "SimplifiedLayerNormalization", apart, weight, axis=-1, epsilon=heads.eps
            )
            parts[place] = graph.one("Reshape", apart, _whole(0, 0, -1))
    rest = ["keys", "values", *_COUNTS, *(("cos", "sin") if heads.turns else ("", ""))]
    rest += ["", "", "sinks"] if heads.sinks else []
    found = graph.do(
        "GroupQueryAttention", *parts, *rest, outputs=3, num_heads=heads.queries,
        kv_num_heads=heads.keys, do_rotary=int(heads.turns), local_window_size=heads.window or -1,
    )  # fmt: skip
    return graph.session(["x", *norms, *filter(None, rest)], found)


def _whole(*numbers: int) -> Array:
    return np.array(numbers, np.int64)
