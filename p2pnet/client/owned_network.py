"""What a network's owner decides: who may use it, which hosts it trusts, and where it goes on."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from p2pnet.base.clock import wall_ms
from p2pnet.base.keys import is_peer_id
from p2pnet.client import names, ownership, tickets
from p2pnet.client.inspection.explain import read_log
from p2pnet.client.networks import check_owner
from p2pnet.client.open_network import OpenNetwork, limited
from p2pnet.client.training import commits
from p2pnet.errors import MalformedError, UsageError
from p2pnet.features.verification.verdicts import credits, lies, quarantined
from p2pnet.log.tickets import new_ticket
from p2pnet.records.access import TICKET_MS_MAX

TICKET_S_MAX = TICKET_MS_MAX // 1000


class OwnedNetwork(OpenNetwork):
    """The part of `AsyncNetwork` for its owner."""

    async def cancel(self, reason: str = "") -> None:
        """Cancels the network permanently: it can no longer be hosted, trained or used.

        Raises:
            UsageError: somebody else submitted it, it is closed already, or the reason is longer
                than 200 characters.
        """
        await self.abandon()
        session, owner = self._client.session, self._client.owner()
        await limited(ownership.cancel(session, self.info, owner, reason))
        await names.forget(session, self.info.network_id, owner)

    async def access(self, **change: str | Sequence[str]) -> dict[str, str | list[str]]:
        """Who may use the network: by use, `train` and `infer`, as in a spec.

        With arguments, its owner changes that: `await network.access(train="anyone")`.

        Raises:
            SpecError: invalid terms.
            UsageError: somebody else submitted it.
        """
        session, owner = self._client.session, self._client.owner()
        return (await limited(ownership.change_access(session, self.info, owner, change))).shown()

    async def ticket(self, peer_id: str, uses: Sequence[str], for_s: float) -> str:
        """Lets a peer `train`, `infer` or `export` the network for so many seconds.

        Returns what `p2pnet ticket use FILE` takes there.

        Raises:
            SpecError: there is no such use.
            UsageError: somebody else submitted the network, or this is no peer id.
        """
        owner = self._client.owner()
        check_owner(self.info, owner, "issue tickets")
        if not 0 < for_s <= TICKET_S_MAX:
            raise UsageError(f"a ticket is for up to {TICKET_S_MAX // 86400} days")
        try:
            now_ms = wall_ms()
            until_ms = now_ms + round(for_s * 1000)
            signed = new_ticket(owner, self.info.network_id, peer_id, uses, until_ms, now_ms)
        except MalformedError:
            _check_peer_id(peer_id)
            raise
        return tickets.as_text(signed)

    async def revoke_tickets(self, peer_id: str) -> None:
        """Takes back all tickets that a peer has for the network.

        Raises:
            UsageError: somebody else submitted it, or this is no peer id.
        """
        owner = self._client.owner()
        check_owner(self.info, owner, "revoke tickets")
        _check_peer_id(peer_id)
        await limited(
            ownership.change_access(self._client.session, self.info, owner, {}, revoked=peer_id)
        )

    async def quarantined(self) -> list[dict[str, Any]]:
        """Hosts that get no VNodes because they have lied, as `p2pnet quarantine list`."""
        return quarantined(await limited(read_log(self._client.session, self.info)))

    async def lies(self, peer_id: str) -> list[dict[str, Any]]:
        """The verdicts on a host, as `p2pnet quarantine show`; raises NotFoundError."""
        return lies(await limited(read_log(self._client.session, self.info)), peer_id)

    async def pardon(self, peer_id: str) -> None:
        """Lets a host that has lied get VNodes again; raises UsageError unless the owner asks."""
        await self.lies(peer_id)
        session, owner = self._client.session, self._client.owner()
        await limited(ownership.change_access(session, self.info, owner, {}, pardoned=(peer_id,)))

    async def credits(self) -> list[dict[str, Any]]:
        """What each host has computed, as `p2pnet credits`."""
        checked = await limited(read_log(self._client.session, self.info))
        return credits(checked, await self.graph())

    async def revert(self, to: int | None = None) -> int:
        """Returns to an earlier commit, and returns its step; only for the owner.

        Args:
            to: its step, one of `commits`; by default that of the commit before the last one.

        Raises:
            UsageError: somebody else submitted it, or there is no such commit.
            NotFoundError: its states are not kept; says which ones are.
        """
        await self.abandon()
        session, owner = self._client.session, self._client.owner()
        return await limited(commits.revert(session, self.info, owner, to))

    async def learning_rate(self) -> float:
        """That of the last run which set one, or of the spec; a schedule multiplies it."""
        session = self._client.session
        return await limited(commits.rate(session, self.info, await self.graph()))

    async def commits(self) -> list[dict[str, Any]]:
        """The commits whose states are kept, as the dicts that `p2pnet revert --list` prints."""
        return await limited(commits.kept(self._client.session, self.info))


def _check_peer_id(text: str) -> None:
    if not is_peer_id(text):
        raise UsageError(f"{text[:80]!r} is not a peer id, as `p2pnet join` prints it")
