"""The verifier of steps alone, with invalid or late messages and failed comparisons."""

from __future__ import annotations

from collections.abc import Mapping

from memory_wire import keypair_of
from small_network import small_graph

from p2pnet.base.keys import STEP, short
from p2pnet.graph.attestations import STEPS_CHARS, output_name
from p2pnet.graph.settings import ALL
from p2pnet.log.history import History
from p2pnet.orchestrator import controller_events as m
from p2pnet.orchestrator.controller_state import ControllerState, Phase
from p2pnet.orchestrator.host_health import BLAMES
from p2pnet.orchestrator.training.journal import Journal
from p2pnet.records.manifest import network_id_of
from p2pnet.v1 import common_pb2, records_pb2
from p2pnet.v1.orchestrator_pb2 import ReportRequest, StepStatement, SubmitRequest, TrainFed
from p2pnet.verification.arbiter import Arbiter
from p2pnet.verification.reputation import Reputation
from p2pnet.verification.step_verification import INCOMPARABLE_MAX, StepVerification
from p2pnet.verification.verified_steps import VerifiedSteps

GRAPH = small_graph(check="all")
KEYS = {key.peer_id: key for key in map(keypair_of, "bc")}
HOST, VERIFIER = KEYS  # of the first and the second replica
COMPARABLE = {host: "=" * STEPS_CHARS + host for host in KEYS}  # they round differently
BATCH = {output_name(0, "x"): b"digest"}


class Network:
    """A ready network with two replicas, whose recoveries are only recorded."""

    def __init__(self) -> None:
        self.recoveries: list[tuple[str, str]] = []
        manifest = common_pb2.Signed()
        self.state = state = ControllerState(
            keypair_of("a"),
            History(network_id_of(manifest)),
            manifest,
            records_pb2.Manifest(),
            GRAPH,
            SubmitRequest(),
            recover=lambda why, host: self.recoveries.append((why, host)),
            flush_log=lambda: None,
            phase=Phase.READY,
            term=1,
        )
        state.placed(dict.fromkeys(GRAPH.vnodes(), (HOST, VERIFIER)))
        state.assignment = state.assignment.keeping(1)
        arbiter = Arbiter(ALL, Reputation(), lambda: 0.0)
        self.verifier = VerifiedSteps(state, StepVerification(GRAPH, arbiter), Journal())

    def report(self, signer: str, fingerprint: str = "") -> ReportRequest:
        """A report on step 1."""
        body = StepStatement(
            network_id=self.state.network_id, term=1, step=1, got=BATCH, fingerprint=fingerprint
        )
        report = ReportRequest()
        report.id.step, report.id.attempt = 1, self.state.assignment.number
        report.held.statement.CopyFrom(KEYS[signer].sign(STEP, body.SerializeToString()))
        return report

    def complete(self, fingerprints: Mapping[str, str]) -> None:
        """Has both hosts report step 1, which must not be approved yet."""
        for host, fingerprint in fingerprints.items():
            assert self.verifier.reported(host, (host,), self.report(host, fingerprint))
        assert self.verifier.complete(1, 0, is_last=False) is None

    def compare(self) -> None:
        """Takes step 1 as far as the request for a comparison."""
        self.complete(COMPARABLE)
        self.verifier.fed(TrainFed(term=1, step=1, digests=BATCH))

    def calls(self) -> list[m.CallHost]:
        return [effect for effect in self.state.out if isinstance(effect, m.CallHost)]

    def excluded(self) -> set[str]:
        return set(self.state.hosts.excluded(self.state.now))


def test_report_of_an_earlier_attempt_is_ignored() -> None:
    network = Network()
    report = network.report(HOST)
    report.id.attempt -= 1
    assert network.verifier.reported(HOST, (HOST,), report) is None
    assert (network.recoveries, network.excluded()) == ([], set())


def test_host_that_reports_the_statement_of_another_is_replaced() -> None:
    network = Network()
    assert network.verifier.reported(HOST, (HOST,), network.report(VERIFIER)) is None
    why = f"peer {short(HOST)} misreported step 1: a host's statement is signed by another peer"
    assert (network.recoveries, network.excluded()) == ([(why, HOST)], {HOST})


def test_hosts_that_stay_incomparable_are_excluded() -> None:
    network = Network()
    for _ in range(INCOMPARABLE_MAX):
        assert not network.excluded()
        network.complete({HOST: "one", VERIFIER: "another"})
    assert network.recoveries == [("no other replica can verify step 1", "")] * INCOMPARABLE_MAX
    assert network.excluded() == {HOST, VERIFIER}


def test_host_whose_results_repeatedly_cannot_be_compared_is_excluded() -> None:
    network = Network()
    for _ in range(BLAMES):
        assert not network.excluded()
        network.compare()
        assert network.verifier.compared(m.HostFailed(network.calls()[-1], "no tensors")) is None
    why = f"peer {short(VERIFIER)} cannot verify step 1: no tensors"
    assert (network.recoveries, network.excluded()) == ([(why, "")] * BLAMES, {HOST})


def test_timeout_of_a_comparison_doubles_only_when_it_has_expired() -> None:
    network = Network()
    for seconds in (1, 60, 120, 1):
        network.compare()
        network.state.now += seconds
        network.verifier.compared(m.HostFailed(network.calls()[-1], "no answer"))
    assert [call.timeout_s for call in network.calls()] == [60, 60, 120, 240]


def test_comparison_waits_for_the_feeders_digests_of_that_step() -> None:
    network = Network()
    network.complete(COMPARABLE)
    network.verifier.fed(TrainFed(term=1, step=2, digests=BATCH))
    network.verifier.fed(TrainFed(term=0, step=1, digests=BATCH))
    assert not network.calls()
    network.verifier.fed(TrainFed(term=1, step=1, digests=BATCH))
    assert [(call.host, call.request.host) for call in network.calls()] == [(VERIFIER, HOST)]


def test_feeders_digests_are_ignored_during_a_recovery() -> None:
    network = Network()
    network.complete(COMPARABLE)
    network.state.phase = Phase.PLANNING
    network.verifier.fed(TrainFed(term=1, step=1, digests=dict.fromkeys(BATCH, b"other")))
    assert (network.calls(), network.excluded()) == ([], set())


def test_host_that_contradicts_the_feeder_is_excluded_without_a_verdict() -> None:
    network = Network()
    network.complete(COMPARABLE)
    network.verifier.fed(TrainFed(term=1, step=1, digests=dict.fromkeys(BATCH, b"other")))
    assert (network.calls(), network.excluded(), network.state.verdicts) == ([], {HOST}, [])
    assert len(network.recoveries) == 1


def test_sender_and_receiver_of_nan_are_both_excluded_without_a_verdict() -> None:
    network, report = Network(), ReportRequest()
    report.id.step, report.failure.host = 1, HOST
    assert network.verifier.doubts(VERIFIER, report)
    assert (network.excluded(), network.state.verdicts) == ({HOST, VERIFIER}, [])
    assert len(network.recoveries) == 1
