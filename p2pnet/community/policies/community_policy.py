"""The source of the policy of a node that has joined a community by its link."""

from __future__ import annotations

import logging
from functools import partial

from p2pnet.community.policies.service_file import Pin
from p2pnet.community.policies.service_policy import ServiceFollower
from p2pnet.errors import UsageError
from p2pnet.node.policy_source import MakeSource
from p2pnet.records.community import Community

logger = logging.getLogger(__name__)


class CommunityFollower(ServiceFollower):
    """Follows a community's charter. The node is a member even before it has found the charter."""

    def policy(self) -> Community:
        """A charter counts only if it names the id that authenticates it."""
        found, community_id = super().policy(), self._newest.service_id
        if isinstance(found, Community) and found.community_id == community_id:
            return found
        return Community(community_id)

    async def look_up(self) -> bool:
        """See `PolicySource`. Raises UsageError if the id is not a community's."""
        is_found = await super().look_up()
        if (service := self._newest.service) is not None and self.policy().awaits_charter:
            raise UsageError(
                f"{service.name} ({self._newest.service_id}) is not a community, so it is not safe "
                "among strangers: ask for the right link, or if you trust its swarm, join that "
                f"with --bootstrap LINK_OR_ADDRESS --service {self._newest.service_id}"
            )
        return is_found

    def _warn_of_waiting(self) -> None:
        logger.warning(
            "waiting for the charter of the community %s; until it is found, this node only "
            "routes. If that lasts and no peer has given a reason, run `p2pnet doctor`, or ask a "
            "member for a new link",
            self._newest.service_id,
        )


def join_community(community_id: str) -> MakeSource:
    """The source for `join LINK`."""
    return partial(CommunityFollower, Pin(community_id))
