"""Marks for tests of the core that also use a feature, which `make core` has deleted."""

from __future__ import annotations

from importlib.util import find_spec

import pytest


def needs(feature: str) -> pytest.MarkDecorator:
    is_deleted = find_spec(f"p2pnet.features.{feature}") is None
    return pytest.mark.skipif(is_deleted, reason=f"the feature {feature} is deleted")
