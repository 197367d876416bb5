"""What the verification feature adds to `AsyncNetwork` (docs/trust.md)."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Any


class HostStanding(ABC):
    """What a network's log records about its hosts: wrong results, quarantine and credits."""

    @abstractmethod
    async def quarantined(self) -> list[dict[str, Any]]:
        """Lists the hosts that get no VNodes because they returned wrong results.

        The dicts are those of `p2pnet quarantine list --json`.
        """

    @abstractmethod
    async def lies(self, peer_id: str) -> list[dict[str, Any]]:
        """Lists the verdicts against a host, as `p2pnet quarantine show --json` prints them.

        Raises:
            NotFoundError: no verdict against this host is in force.
        """

    @abstractmethod
    async def pardon(self, peer_id: str) -> None:
        """Lifts a host's quarantine, so that it can get VNodes again.

        Raises:
            NotFoundError: no verdict against this host is in force.
            UsageError: you are not the network's owner.
        """

    @abstractmethod
    async def credits(self) -> list[dict[str, Any]]:
        """Lists how much each host has computed and stored, as `p2pnet credits` does."""
