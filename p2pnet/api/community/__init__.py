"""The methods of `AsyncClient` for governance (docs/community/governance.md), by subject.

Every client loads this package, so what needs language models is imported only when it is called.
"""

from p2pnet.api.community.communities import CommunityMethods
from p2pnet.api.community.proposals import ProposalMethods


class Governance(CommunityMethods, ProposalMethods):
    """Communities, charters, proposals, releases and forks.

    Results are what the commands print with `--json`. An empty `charter` argument stands for the
    default charter: the one of `choose_charter`, or else that of the node's community.
    """
