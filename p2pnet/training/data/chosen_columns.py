"""The arguments `columns` and `label` of the Python API."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from p2pnet.training.data.intake import recognize


async def with_columns(data: Any, columns: str | Sequence[str], label: str) -> Any:
    """Applies --columns and --label to references, a list of dicts or a Hugging Face dataset."""
    return await recognize(data, columns=columns, label=label)
