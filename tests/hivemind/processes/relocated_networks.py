"""The networks whose VNodes move while hivemind's clients call them."""

from __future__ import annotations

from calling import WIDTH, linear
from scale import SCALE

RATE = 0.01
NARROW = WIDTH if SCALE.as_written else 128  # states are small in the short form
CALLED = linear(NARROW)
TRAINED = {
    **CALLED,
    "loss": {"id": "loss", "type": "GivenGradient"},
    "optimizer": {"type": "SGD", "lr": RATE},
    "experts": "train",
    "access": {"train": "anyone"},
    "cut_every": 4,
}
