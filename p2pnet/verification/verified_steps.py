"""Connects `StepVerification` to the controller: requests recomputation, applies verdicts.

Sans-I/O.
"""

from __future__ import annotations

from collections.abc import Mapping

from p2pnet.base.keys import short
from p2pnet.base.progress import TimeoutScale
from p2pnet.errors import RemoteError
from p2pnet.graph.attestations import norms_name, result_name, unpack_norms, unpack_result
from p2pnet.graph.data_parallel import ReplicaAssignment, others
from p2pnet.graph.training_mode import mode_of
from p2pnet.hops.timings import REPLY_S
from p2pnet.orchestrator import controller_events as m
from p2pnet.orchestrator.controller_state import ControllerState
from p2pnet.orchestrator.training.journal import Journal, open_statement
from p2pnet.orchestrator.training.snapshots import StatesDiffer, StoredSnapshot
from p2pnet.orchestrator.training.step_ledger import Approved, Reported
from p2pnet.orchestrator.training.verifier import StepVerifier
from p2pnet.v1 import log_pb2, orchestrator_pb2, vnode_pb2
from p2pnet.verification.attempts import Proof, differing
from p2pnet.verification.step_verification import (
    Approve,
    Compare,
    Disputed,
    Repeat,
    StepPoint,
    StepVerification,
    Unverifiable,
)

COMPARE_TIMEOUT_S = 60.0


class VerifiedSteps(StepVerifier):
    """Verifies the steps of one network; see `StepVerifier` for the methods."""

    def __init__(
        self, network: ControllerState, verification: StepVerification, journal: Journal
    ) -> None:
        self._network = network
        self._core = verification
        self._journal = journal
        self._invalid: dict[int, dict[str, None]] = {}  # by step: hosts that rejected the batch
        self._to_compare: tuple[int, Compare] | None = None  # waits for the feeder's digests
        self._compared_at = 0.0  # when the last comparisons were requested
        self._timeout_scale = TimeoutScale()

    @property
    def disputed(self) -> bool:
        return self._core.disputed

    def begin_term(self) -> None:
        self._to_compare = None
        self._core.begin_term(self._network.committed_step)

    def reported(
        self, host: str, vnodes: tuple[str, ...], report: orchestrator_pb2.ReportRequest
    ) -> Reported | None:
        network, assignment, step = self._network, self._network.assignment, int(report.id.step)
        if report.id.attempt != assignment.number:
            return None
        try:
            statement = open_statement(
                report.held.statement, host, network.network_id, network.term, step
            )
            results = [
                (shard, *unpack_result(statement.made[name]))
                for shard in range(assignment.shards)
                if (name := result_name(shard)) in statement.made
            ]
            squares = [
                square
                for vnode in assignment.replicas
                if assignment.living(vnode)[:1] == (host,)  # the first replica reports the norm
                for square in unpack_norms(statement.made.get(norms_name(vnode), b""))
            ]
        except RemoteError as error:
            network.hosts.exclude_temporarily(host, network.now)
            network.recover(f"peer {short(host)} misreported step {step}: {error}", host)
            return None
        self._core.stated(statement, step, assignment)
        self._journal.stated(step, statement, assignment.repeats)
        return Reported(
            vnodes, network.term, step,
            squares=tuple(squares), results=tuple(results), attempt=assignment.number,
        )  # fmt: skip

    def complete(
        self, step: int, saved: int, *, is_last: bool
    ) -> Approved | ReplicaAssignment | None:
        network = self._network
        match self._core.complete(self._point(step), saved, is_last=is_last):
            case Approve() as found:
                self._invalid.pop(step, None)
                self._apply_verdicts(step, found.verdicts, found.proofs)
                if not self._rolls_back(found.verdicts):
                    return Approved(step)
            case Repeat(assignment):
                network.emit("repeated", step=step, epoch=network.term)
                return assignment
            case Compare() as found:
                network.emit("repeated", step=step, epoch=network.term, within_rounding=True)
                self._to_compare = step, found
                which = orchestrator_pb2.WhichBatch(term=network.term, step=step)
                network.send_to_feeder(orchestrator_pb2.TrainEvent(which=which))
            case Unverifiable(without):
                for host in without:
                    network.hosts.exclude_temporarily(host, network.now)
                network.recover(f"no other replica can verify step {step}", "")
            case Disputed(suspects) if network.exempt_host in suspects and len(suspects) == 2:
                self._dispute(step, self._core.arbiter.settle_pair(*suspects), suspects)
            case Disputed(suspects):
                network.dispute(step, suspects)
        return None

    # Replicas that round differently

    def fed(self, fed: orchestrator_pb2.TrainFed) -> None:
        """Checks the hosts' stated inputs against the feeder's digests, then has them compared."""
        network, waiting = self._network, self._to_compare
        if waiting is None or (fed.term, fed.step) != (network.term, waiting[0]):
            return
        if not network.ready:
            return
        self._to_compare = None
        step, found = waiting
        requests = found.requests.values()
        wrong = {each.host: None for each in requests if differing(fed.digests, each.stated)}
        if wrong:  # the feeder may be the faulty one, so there is no verdict
            network.dispute(step, tuple(wrong))
        else:
            self._compare(step, found, fed.answers, fed.micro_batches)

    def _compare(self, step: int, found: Compare, answers: int, packs: int) -> None:
        """Sends the comparison requests for a step.

        `answers` is the batch's number of targets according to the feeder; 0 uses the loss's host.
        `packs` is its number of micro-batches, if the network is packed.
        """
        network = self._network
        slow_s = mode_of(network.graph).slow_step_s(packs * network.graph.max_length)
        timeout_s = self._timeout_scale.factor * (COMPARE_TIMEOUT_S + slow_s)
        self._compared_at = network.now
        for (verifier, _), request in found.requests.items():
            request.network_id, request.term, request.step = network.network_id, network.term, step
            request.answers, request.micro_batches = answers or request.answers, packs
            network.out.append(m.CallHost(verifier, request, timeout_s))

    def compared(self, event: m.HostReplied | m.HostFailed) -> Approved | None:
        request: vnode_pb2.CompareRequest = event.call.request
        network, by, step = self._network, event.call.host, int(request.step)
        if not network.ready or request.term != network.term:
            return None
        if isinstance(event, m.HostFailed):
            if network.now + REPLY_S >= self._compared_at + event.call.timeout_s:
                self._timeout_scale.exceeded()
            network.hosts.blame(request.host, by, network.now)
            why = f"peer {short(by)} cannot verify step {step}: {event.reason}"
            network.recover(why, "")
            return None
        is_wrong = bool(event.reply.wrong)
        found = self._core.compared(self._point(step), by, request.host, is_wrong=is_wrong)
        if isinstance(found, Disputed):
            verdicts = self._core.hosts_disagree(request.host, by)
            self._dispute(step, verdicts, found.suspects)
            return None
        return None if found is None else Approved(step)

    # Disputes

    def states_agree(self, snapshot: StoredSnapshot) -> None:
        point, replicas = self._point(snapshot.step), self._network.assignment.replicas
        self._apply_verdicts(
            snapshot.step, self._core.states_agree(point, snapshot.states, replicas)
        )

    def states_differ(self, step: int, states: StatesDiffer) -> None:
        verdicts = self._core.states_differ(self._point(step), states.vnode, states.digests)
        self._dispute(step, verdicts, tuple(states.digests))

    def doubts(self, host: str, report: orchestrator_pb2.ReportRequest) -> bool:
        """Handles a report of an invalid batch; True if other hosts should try that batch.

        An honest host reports NaN when it receives it, and never sends it on.
        """
        network, sender, step = self._network, report.failure.host, int(report.id.step)
        if sender not in network.current_hosts:
            self._invalid.setdefault(step, {})[host] = None
            if len(self._invalid[step]) > 1 or not any(others(network.assignment.left).values()):
                return False
        else:
            opponents = {host: [sender], sender: [host]}
            self._apply_verdicts(step, self._core.arbiter.repeat_offenders(opponents))
        network.dispute(step, tuple(filter(None, dict.fromkeys((host, sender)))))
        return True

    def _point(self, step: int) -> StepPoint:
        return StepPoint(step, self._network.committed_step, self._network.feeder.stream)

    def _dispute(self, step: int, verdicts: Mapping[str, bool], suspects: tuple[str, ...]) -> None:
        """Continues without the faulty host, or without all suspects if there is no verdict."""
        self._apply_verdicts(step, verdicts)
        if not verdicts or not self._rolls_back(verdicts):
            self._network.dispute(step, tuple(verdicts) or suspects)

    def _apply_verdicts(
        self, step: int, verdicts: Mapping[str, bool], proofs: Mapping[str, Proof] | None = None
    ) -> None:
        """Quarantines the faulty hosts, and clears the others."""
        for host, is_faulty in verdicts.items():
            if is_faulty:
                proof = (proofs or {}).get(host, ())
                self._network.quarantine(log_pb2.Verdict(host=host, step=step, statements=proof))
            else:
                self._network.hosts.trust(host)

    def _rolls_back(self, verdicts: Mapping[str, bool]) -> bool:
        """Discards the last commit if it has unverified work of a faulty host; True if so.

        That requires the feeder to still have the batches since the previous commit.
        """
        network, before = self._network, self._network.history.before
        if before is None or network.feeder.held_after > before.step:
            return False
        step = network.committed_step
        for host, is_faulty in verdicts.items():
            if is_faulty and self._core.taints(host, step):
                network.roll_back_commit(
                    f"peer {short(host)} is faulty, and may have been so before step {step}"
                )
                return True
        return False
