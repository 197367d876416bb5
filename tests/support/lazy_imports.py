"""Lazy imports of slow modules that few tests need, since each worker collects all test files."""

from __future__ import annotations

import importlib.util
import sys
from typing import Any


def lazy_import(name: str) -> Any:
    """Returns a module that is imported at its first attribute access."""
    if name in sys.modules:
        return sys.modules[name]
    spec = importlib.util.find_spec(name)
    assert spec is not None, name
    assert spec.loader is not None, name
    spec.loader = importlib.util.LazyLoader(spec.loader)
    module = sys.modules[name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module
