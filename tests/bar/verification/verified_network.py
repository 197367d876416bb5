"""A network on partly faulty hosts, with hashes for tensors and the real `StepVerification`.

The controller and the hosts are reduced to a few lines here, so that 100,000 steps take a minute.
`tests/verification/test_verified_steps.py` runs the real shells.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from hashlib import blake2b

from p2pnet.graph.attestations import gradient_name, output_name, result_name, sum_name
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.data_parallel import ReplicaAssignment
from p2pnet.graph.settings import TARGET
from p2pnet.graph.spec import load_spec
from p2pnet.orchestrator.training.journal import Statement
from p2pnet.v1 import common_pb2
from p2pnet.verification.arbiter import Arbiter
from p2pnet.verification.reputation import Reputation
from p2pnet.verification.step_verification import (
    Approve,
    Disputed,
    Repeat,
    StepPoint,
    StepVerification,
    Unverifiable,
)

Stated = dict[str, dict[str, bytes]]  # by host and name

LAYERS, SNAPSHOT_EVERY = 4, 20
ME = "honest0"  # orchestrates the network
SUSPENSION_STEPS = 50  # steps for which the hosts in a dispute get no work
QUARANTINED = 10**9


def spec(check: str) -> dict[str, object]:
    """A chain of Linears, each a VNode."""
    config = {"in_features": 2, "out_features": 2}
    return {
        "name": "chain",
        "inputs": {"x": {"shape": [2]}},
        "nodes": [{"id": f"fc{n}", "type": "Linear", "config": config} for n in range(LAYERS)],
        "loss": {"id": "loss", "type": "MSELoss"},
        "optimizer": {"type": "SGD", "lr": 0.1},
        "check": check,
        "cut_every": SNAPSHOT_EVERY,
    }


def mix(*parts: object) -> bytes:
    """Stands in for a computation on these inputs."""
    return blake2b(repr(parts).encode(), digest_size=16).digest()


@dataclass
class Behaviour:
    """A host's behavior.

    Attributes:
        faults: whether it is faulty, by step.
        what: which of its results are wrong then: "out", "back", "sum" or "state".
        wrong_value: colluding hosts use the same one.
        rounds: its numerics; results agree only between hosts with the same ones.
    """

    faults: Callable[[int], bool] = lambda step: False
    what: tuple[str, ...] = ("out", "back", "sum")
    wrong_value: str = ""
    rounds: str = "a"

    def make(self, what: str, step: int, *parts: object) -> bytes:
        """The result of a computation, correct or not."""
        if what in self.what and self.faults(step):
            return mix("lie", self.wrong_value, step, *parts)
        return mix(self.rounds, *parts)


@dataclass
class Outcome:
    """The result of a run."""

    commits: int = 0
    wrong: int = 0  # commits that honest hosts would not have made
    steps: int = 0
    computed: int = 0  # steps, including recomputed ones
    faults: dict[str, int] = field(default_factory=dict)  # faulty steps before quarantine, by host
    quarantined: dict[str, None] = field(default_factory=dict)
    comparisons: int = 0


class VerifiedNetwork:
    """One network in training. With `judges`, the orchestrator can recompute steps."""

    def __init__(
        self,
        hosts: dict[str, Behaviour],
        check: str,
        seed: int,
        make: Callable[..., StepVerification] = StepVerification,
        *,
        judges: bool = True,
    ) -> None:
        self.graph: CompiledGraph = load_spec(spec(check))
        self.hosts = hosts
        self.out = Outcome()
        self._rng = random.Random(seed)
        self._judges = judges
        arbiter = Arbiter(self.graph.checked, Reputation(), random.Random(seed + 1).random, ME)
        self._checks = make(self.graph, arbiter)
        self._barred: dict[str, int] = {}  # barred until this computed step
        self._committed = 0
        self._state = {vnode: mix("new", vnode) for vnode in self.graph.vnodes()}
        self._right = dict(self._state)  # of honest hosts only

    def run(self, steps: int) -> Outcome:
        """Trains until `steps` steps are committed."""
        while self._committed < steps:
            assignment = self._place()
            self._checks.begin_term(self._committed)
            self._train(assignment)
        self.out.steps = self._committed
        return self.out

    def _place(self) -> ReplicaAssignment:
        """Assigns two replicas of two hosts each with the same numerics, as far as available."""
        free = [host for host in self.hosts if self._is_free(host)]
        groups: dict[str, list[str]] = {}
        for host in free:
            groups.setdefault(self.hosts[host].rounds, []).append(host)
        alike = max(groups.values(), key=len)
        chosen = self._rng.sample(alike, min(4, len(alike)))
        rows = [chosen[:2], chosen[2:]] if len(chosen) == 4 else [[host] for host in chosen[:2]]
        if self._checks.disputed and self._judges:
            rows = [[host for host in chosen if host != ME][:2], [ME]]
        replicas = {
            vnode: tuple(row[number * len(row) // len(self.graph.vnodes())] for row in rows)
            for number, vnode in enumerate(self.graph.vnodes())
        }
        return ReplicaAssignment(1, replicas)

    def _is_free(self, host: str) -> bool:
        return self._barred.get(host, 0) <= self.out.computed and (host != ME or self._judges)

    def _train(self, assignment: ReplicaAssignment) -> None:
        """Trains from the last commit until there is a dispute, or the next commit."""
        states = {
            (vnode, h): self._state[vnode] for vnode, on in assignment.replicas.items() for h in on
        }
        right = dict(self._right)
        for step in range(self._committed + 1, self._committed + SNAPSHOT_EVERY + 1):
            point = StepPoint(step, self._committed, 1)
            while True:
                sums = self._compute(step, assignment, states)
                found = self._checks.complete(
                    point, self._committed, is_last=step == self._committed + SNAPSHOT_EVERY
                )
                if not isinstance(found, Repeat):
                    break
                assignment = found.assignment
                self.out.comparisons += 1
            if isinstance(found, Unverifiable):
                return
            if isinstance(found, Disputed):
                self._bar(found.suspects)
                return
            assert isinstance(found, Approve)
            self._evaluate(found.verdicts)
            for (vnode, host), state in states.items():
                states[vnode, host] = self.hosts[host].make("state", step, state, sums[vnode])
            right = self._honestly(step, right, self.hosts[assignment.replicas["loss"][0]].rounds)
        self._snapshot(assignment, states, right)

    def _snapshot(
        self,
        assignment: ReplicaAssignment,
        states: dict[tuple[str, str], bytes],
        right: dict[str, bytes],
    ) -> None:
        point = StepPoint(self._committed + SNAPSHOT_EVERY, self._committed, 1)
        for vnode, on in assignment.replicas.items():
            found = {host: states[vnode, host] for host in on}
            if len(set(found.values())) > 1:
                verdicts = self._checks.states_differ(point, vnode, found)
                self._evaluate(verdicts)
                self._bar([*verdicts] or on)
                return
        new = {vnode: states[vnode, on[0]] for vnode, on in assignment.replicas.items()}
        refs = {vnode: common_pb2.BlobRef(digest=state) for vnode, state in new.items()}
        self._evaluate(self._checks.states_agree(point, refs, assignment.replicas))
        self.out.commits += 1
        self.out.wrong += new != right
        self._committed += SNAPSHOT_EVERY
        self._state, self._right = new, dict(new)  # only new faults count as wrong

    def _evaluate(self, verdicts: Mapping[str, bool]) -> None:
        for host, is_faulty in verdicts.items():
            self._barred[host] = QUARANTINED if is_faulty else 0
            if is_faulty:
                self.out.quarantined[host] = None

    def _bar(self, suspects: Sequence[str]) -> None:
        for host in suspects:
            if host == ME:
                continue
            self._barred[host] = max(
                self._barred.get(host, 0), self.out.computed + SUSPENSION_STEPS
            )

    def _honestly(self, step: int, states: dict[str, bytes], rounds: str) -> dict[str, bytes]:
        """The states after a step that only honest hosts have computed."""
        honest = ReplicaAssignment(1, dict.fromkeys(states, ("honest",)))
        all_here = {(vnode, "honest"): state for vnode, state in states.items()}
        sums, _, _ = self._step(step, honest, all_here, {"honest": Behaviour(rounds=rounds)})
        return {vnode: mix(rounds, state, sums[vnode]) for vnode, state in states.items()}

    def _compute(
        self, step: int, assignment: ReplicaAssignment, states: dict[tuple[str, str], bytes]
    ) -> dict[str, bytes]:
        """Computes a step and records each host's digests. Returns the gradient sums."""
        sums, got, made = self._step(step, assignment, states, self.hosts)
        self.out.computed += 1
        for host in dict.fromkeys(h for on in assignment.replicas.values() for h in on):
            does = self.hosts[host]
            if host in made and does.faults(step) and host not in self.out.quarantined:
                self.out.faults[host] = self.out.faults.get(host, 0) + 1
            signed = common_pb2.Signed(public_key=host.encode())
            statement = Statement(host, got.get(host, {}), made.get(host, {}), does.rounds, signed)
            self._checks.stated(statement, step, assignment)
        return sums

    def _step(
        self,
        step: int,
        assignment: ReplicaAssignment,
        states: dict[tuple[str, str], bytes],
        hosts: dict[str, Behaviour],
    ) -> tuple[dict[str, bytes], Stated, Stated]:
        """The gradient sums by VNode, and each host's inputs and outputs."""
        got: Stated = {}
        made: Stated = {}
        whole = assignment.repeats > 0 and assignment.from_step == step
        vnodes = self.graph.vnodes()
        on = {vnode: assignment.host(vnode, 0) for vnode in vnodes}

        def make(vnode: str, what: str, *parts: object) -> bytes:
            host = on[vnode]
            return hosts[host].make(what, step, what, vnode, states[vnode, host], *parts)

        def received_by(giver: str, taker: str, name: str, value: bytes) -> None:
            if whole or giver != taker:
                made.setdefault(giver, {})[name] = value
            if giver != taker:
                got.setdefault(taker, {})[name] = value

        values = [mix("x", step)]
        got.setdefault(on[vnodes[0]], {})[output_name(0, "x")] = values[0]
        got.setdefault(on["loss"], {})[output_name(0, TARGET)] = mix("y", step)
        for number, vnode in enumerate(vnodes):
            if number:
                before = vnodes[number - 1]
                received_by(on[before], on[vnode], output_name(0, before), values[-1])
            values.append(make(vnode, "out", values[-1]))
        made.setdefault(on["loss"], {})[result_name(0)] = values[-1]
        sums = {"loss": b""}
        gradient = values[-1]
        for number in range(len(vnodes) - 2, -1, -1):
            vnode, after = vnodes[number], vnodes[number + 1]
            gradient = make(after, "back", gradient, values[number + 1])
            received_by(on[after], on[vnode], gradient_name(0, after, 0), gradient)
            sums[vnode] = make(vnode, "sum", gradient, values[number])
            name = sum_name(vnode, 0, (0, 1))
            made.setdefault(on[vnode], {})[name] = sums[vnode]
            for other in assignment.living(vnode):
                if other != on[vnode]:
                    got.setdefault(other, {})[name] = sums[vnode]
        return sums, got, made
