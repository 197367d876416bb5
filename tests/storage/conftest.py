"""Fixtures for the tests of transfers."""

import pytest

from p2pnet.storage.community_networks import CommunityNetworks


@pytest.fixture
def without_logs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every state counts as the community's, although no log names it."""

    async def check_state(*arguments: object) -> None:
        pass

    monkeypatch.setattr(CommunityNetworks, "check_state", check_state)
