"""The dashboard completes the steps that it has seen with the loss curve from the log."""

from p2pnet.dashboard.view_model import logged_steps, whole_curve
from p2pnet.v1.orchestrator_pb2 import JobStatus, StatusReply


def test_the_rounds_of_earlier_orchestrators_come_from_the_log() -> None:
    job = JobStatus(loss_curve={1: 9, 2: 9, 3: 7, 4: 7, 5: 5, 6: 5})
    logged, seen = logged_steps(StatusReply(job=job)), [(6, 5.0, 0.5), (8, 3.0, 0.5)]
    assert whole_curve(seen, logged) == [(2, 9.0, None), (4, 7.0, None), *seen]
    assert whole_curve(seen, []) == seen
