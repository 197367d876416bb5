"""Products with int4 and int8 weights by ONNX Runtime, which the extra `fast` installs.

Its kernels read weights as they are, and round what they multiply them with to 8 bits, in groups
of 32 values, as llama.cpp does. Without AVX512 torch's take several times as long.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache

from p2pnet.hops.tensors import Array
from p2pnet.vnode.packing import GROUP

_OPSET, _FORMAT = 17, 9  # of ONNX, which all versions know that have the kernel for 8 bits
_WHOLE = 4  # the accuracy level at which sums are of integers


def product_of(values: Array, scales: Array, threads: int) -> Callable[[Array], Array]:
    """Multiplies float32 [rows, columns] with a matrix.

    Args:
        values: uint8 [outputs, groups, bytes of a group], of 4 or 8 bits each, whose middle is 0.
        scales: float32 [outputs, groups].
        threads: of all products together.

    Raises ImportError, or another exception where the version has no such kernel.
    """
    import onnxruntime

    options = onnxruntime.SessionOptions()
    options.log_severity_level = 3  # errors
    options.enable_cpu_mem_arena = False  # it would keep the largest output of each product
    if threads == 1:
        options.intra_op_num_threads = 1
    else:
        _share(threads)
        options.use_per_session_threads = False
    session = onnxruntime.InferenceSession(
        _model(values, scales), options, providers=["CPUExecutionProvider"]
    )
    run = session._sess.run  # the class around it takes as long as a small product

    def product(x: Array) -> Array:
        found: Array = run(["output"], {"x": x}, None)[0]
        return found

    return product


@cache
def _share(threads: int) -> None:
    """Makes the threads that all products share."""
    import onnxruntime

    onnxruntime.set_global_thread_pool_sizes(threads, 1)


def _model(values: Array, scales: Array) -> bytes:
    """An ONNX model that is one product."""
    from onnx import TensorProto, helper, numpy_helper

    outputs, groups, size = values.shape
    columns = groups * GROUP
    node = helper.make_node(
        "MatMulNBits", ["x", "values", "scales"], ["output"], domain="com.microsoft",
        N=outputs, K=columns, bits=8 * size // GROUP, block_size=GROUP, accuracy_level=_WHOLE,
    )  # fmt: skip
    graph = helper.make_graph(
        [node],
        "product",
        [helper.make_tensor_value_info("x", TensorProto.FLOAT, ["rows", columns])],
        [helper.make_tensor_value_info("output", TensorProto.FLOAT, ["rows", outputs])],
        [numpy_helper.from_array(values, "values"), numpy_helper.from_array(scales, "scales")],
    )
    versions = [helper.make_opsetid("", _OPSET), helper.make_opsetid("com.microsoft", 1)]
    model = helper.make_model(graph, opset_imports=versions, ir_version=_FORMAT)
    return bytes(model.SerializeToString())
