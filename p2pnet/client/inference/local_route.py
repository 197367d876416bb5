"""Decides whether a request runs on the user's own node, and tells the user who sees prompts."""

from __future__ import annotations

import logging
from dataclasses import dataclass
from functools import partial

from p2pnet.client.inference.own_node import LocalRelease, Place
from p2pnet.client.inference.prompt_choice import HOW_TO_ALLOW, PromptChoice
from p2pnet.client.inference.recipients import Recipients
from p2pnet.client.inference.route_lookup import Route
from p2pnet.client.session import NetworkInfo

logger = logging.getLogger(__name__)


@dataclass(slots=True)
class LocalRoute:
    """The route through the user's own node.

    Its methods raise ResourceError if the inputs must stay on this machine, which cannot run the
    network.

    Attributes:
        choice: where the user allows prompts to go; None if the inputs are not prompts.
        is_required: the prompts must stay here, whatever `choice` says.
    """

    network: NetworkInfo
    release: LocalRelease
    choice: PromptChoice | None = None
    is_required: bool = False
    _was_used: bool = False  # as the user has last been told, or the last request has run

    async def route(self) -> Route | None:
        """The route for the next request; None if that goes to other hosts."""
        places = await self.places()
        if self._was_used and not places:
            logger.warning(
                "from now on the community's trusted hosts answer, and see your prompts: this "
                "machine no longer runs %s (%s)", self.network.name, self.release.why_not,
            )  # fmt: skip
        self._was_used = bool(places)
        return Route(0, places, served=True) if places else None

    async def places(self) -> dict[str, Place] | None:
        """The VNodes' places on the user's node; None if it does not run the network."""
        release, choice = self.release, self.choice
        if choice is None:
            return await release.places()
        stays = partial(choice.keeps_local, self.network)
        places: dict[str, Place] | None
        if self.is_required:
            places = await release.require()
        elif stays(could_run=release.could_run):
            places = await release.require(HOW_TO_ALLOW)
        else:
            places = await release.places()  # this finds out whether it could run
            if not places and stays(could_run=release.could_run):
                raise release.refusal(HOW_TO_ALLOW)
        if places and release.is_default:
            choice.note_run(self.network)
        return places

    async def who_answers(self, recipients: Recipients) -> str:
        """A sentence on where a community's network runs; "" for any other network."""
        if not (recipients.are_restricted or self.is_required):
            return ""
        name, newer = self.network.name, self.network.stands_in_for
        until = newer and f" It answers until this machine has verified the new release, {newer}."
        self._was_used = bool(await self.places())
        if self._was_used:
            return f"{name} runs on this machine: your prompts do not leave it.{until}"
        why = self.release.why_not and f" This machine does not run it: {self.release.why_not}."
        hosts = ", ".join(await recipients.names()) or "none is online"
        return (
            f"{name} runs on its community's trusted hosts, which see your prompts: {hosts}."
            f"{why}{until}"
        )
