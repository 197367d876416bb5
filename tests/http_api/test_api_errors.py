"""Clients retry a status of 503, but not one of 400."""

from __future__ import annotations

from pathlib import Path

import pytest

from p2pnet.base.keys import KeyPair
from p2pnet.client.session import Session
from p2pnet.errors import UsageError
from p2pnet.http_api.errors import failure_of

pytestmark = pytest.mark.runs_on("asyncio")


async def test_local_node_that_does_not_answer_is_not_the_requests_fault(tmp_path: Path) -> None:
    session = Session(tmp_path / "gone", [KeyPair.from_seed(bytes(32))])
    try:
        with pytest.raises(UsageError, match="does not answer") as raised:
            await session.info()
    finally:
        await session.close()
    assert failure_of(raised.value).status == 503
    assert failure_of(UsageError("too many tools")).status == 400
