"""The rules that verifying steps and verifying rounds share. Sans-I/O (architecture.md, D14).

They decide which results are recomputed, who recomputes them, and who is at fault when results
differ. A *trusted* host is this node itself, or one that the network's authorities have registered.
In a public swarm this node may be a stranger's, so the owner's node takes its place throughout.
Agreement between untrusted hosts proves little, because they may collude.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass

from p2pnet.graph.settings import ALL
from p2pnet.verification.reputation import CONTRADICTED_MAX, Reputation

Verdicts = dict[str, bool]  # by host: whether it is faulty


@dataclass(frozen=True)
class Arbiter:
    """Sampling, disputes and verdicts for one network.

    Attributes:
        mode: the spec's `check` setting.
        draw: returns a random number in [0, 1) that no other peer can predict.
        me: the peer id of this node, or of the owner's.
        registered: whether one of the network's authorities vouches for a host.
        ip_group: returns a host's IP group.
        is_exempt: whether the steps of `me` count even if no other replica can verify them.
    """

    mode: str
    reputation: Reputation
    draw: Callable[[], float]
    me: str = ""
    registered: Callable[[str], bool] = lambda host: False
    ip_group: Callable[[str], str] = lambda host: host
    is_exempt: bool = False

    # Sampling

    @property
    def verifies_all(self) -> bool:
        """Whether every result must be verified before it is used."""
        return self.mode == ALL

    def rate(self, hosts: Iterable[str], untrusted_min: float = 0.0) -> float:
        """The probability of verifying a result of these hosts: that of the least reputable."""
        rates = [float(self.verifies_all)]
        for host in hosts:
            registered = self.registered(host)
            rates.append(self.reputation.rate(host, registered=registered))
            rates.append(0.0 if registered else untrusted_min)
        return max(rates)

    def pick(self, candidates: Sequence[str]) -> str:
        """Draws a verifier, uniformly."""
        return candidates[int(self.draw() * len(candidates))]

    # Disputes

    def is_trusted(self, host: str) -> bool:
        """Whether a host is this node or is registered."""
        return host == self.me or self.registered(host)

    def is_confirmed(self, agrees: Mapping[str, bool]) -> bool | None:
        """Whether a result is correct, given who agrees with it; None if that is undecided.

        This node's opinion decides; failing that, the registered hosts' if they are unanimous;
        without any of those, everyone's must be unanimous.
        """
        deciding = [self.me] if self.me in agrees else list(filter(self.registered, agrees))
        answers = {agrees[host] for host in deciding or agrees}
        return answers.pop() if len(answers) == 1 else None

    def settle_pair(self, *hosts: str) -> Verdicts:
        """Blames one of two contradicting hosts if only the other is trusted; records that."""
        untrusted = [host for host in hosts if not self.is_trusted(host)]
        return self.record(dict.fromkeys(untrusted, True) if len(untrusted) == 1 else {})

    def repeat_offenders(self, opponents: Mapping[str, Iterable[str]]) -> Verdicts:
        """Records undecided contradictions; blames hosts that have had them with many IP groups.

        `opponents` has, for each host, the hosts that it contradicts this time.
        """
        verdicts: Verdicts = {}
        for host, others in opponents.items():
            groups = set(map(self.ip_group, self.reputation.contradicts(host, *others)))
            if host != self.me and len(groups) >= CONTRADICTED_MAX:
                verdicts[host] = True
        return verdicts

    def can_blame(self, suspect: str, witnesses: Iterable[str], *, can_recompute: bool) -> bool:
        """Whether witnesses who agree with each other are enough to quarantine a suspect.

        `can_recompute`: this node has a replica, so it will settle the dispute itself.
        """
        others = [host for host in witnesses if host != suspect]
        if suspect == self.me:
            return False
        if any(map(self.is_trusted, others)):
            return True
        return not can_recompute and bool(self.repeat_offenders({suspect: others}))

    def record(self, verdicts: Verdicts) -> Verdicts:
        """Updates the hosts' reputations, and returns the verdicts."""
        for host, is_faulty in verdicts.items():
            (self.reputation.invalid if is_faulty else self.reputation.valid)(host)
        return verdicts
