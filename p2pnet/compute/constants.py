"""Unpacks the constants of an operator graph. Does not import torch."""

from __future__ import annotations

import numpy as np

from p2pnet.errors import MalformedError
from p2pnet.graph.catalogue.functions import unpack_constant
from p2pnet.graph.catalogue.operator_graphs import Declared
from p2pnet.graph.catalogue.shapes import ShapeError
from p2pnet.hops.tensors import Array


def constant_array(constant: Declared) -> Array:
    """Raises MalformedError."""
    try:
        data = unpack_constant(constant.data, constant.size_bytes // 4)
    except ShapeError as error:
        raise MalformedError(f"the constant {constant.name} needs {error}") from None
    values = np.frombuffer(data, np.dtype(constant.dtype).newbyteorder("<"))
    return values.astype(constant.dtype).reshape(constant.shape)
