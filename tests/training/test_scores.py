"""The JSON of a job's validation scores."""

from __future__ import annotations

import pytest
from small_network import small_graph

from p2pnet.inspection.job_json import job_json
from p2pnet.v1 import common_pb2, log_pb2, orchestrator_pb2


@pytest.mark.parametrize(
    ("loss", "correct", "accuracy"),
    [("CrossEntropyLoss", 0, 0.0), ("CrossEntropyLoss", 3, 0.75), ("MSELoss", 0, None)],
)
def test_zero_correct_predictions_is_an_accuracy_of_zero(
    loss: str, correct: int, accuracy: float | None
) -> None:
    graph = small_graph(loss={"id": "loss", "type": loss})
    begin = log_pb2.JobTerms(begin=log_pb2.JobBegin(epochs=1, steps=1))
    score = log_pb2.JobScore(step=1, loss=0.5, correct=correct, answers=4)
    signed = common_pb2.Signed(payload=begin.SerializeToString(), public_key=bytes(32))
    job = orchestrator_pb2.JobStatus(begin=signed, scores=[score])
    found = job_json(orchestrator_pb2.StatusReply(graph=graph.to_json(), job=job))
    assert found is not None
    assert found["scores"][0]["accuracy"] == accuracy
