"""`python -m benchmarks.diloco_quality`: how well does training in rounds converge?

A transformer is trained on Python's standard library, in plain torch on one thread. The variants
are one peer alone; four peers with synchronous data parallelism; and four peers in rounds, each on
its own quarter of the text. Rounds use p2pnet's outer step, torchft's `DiLoCo` with the same
settings, or hivemind's `Optimizer(use_local_updates=True)`. See docs/design/performance.md.

The defaults are near the optimum: `--rate 0.8` raises the large model's loss by about 0.05, and
`--momentum 0.7` does not change it. With `--size tiny --steps 450`, p2pnet reaches 2.354, torchft
2.398 and hivemind 2.471.
"""

from __future__ import annotations

import argparse
import math
import sysconfig
import time
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional as F

from p2pnet.graph.settings import ROUND_STEPS, Settings, usual_warmup
from p2pnet.hops.tensors import through
from p2pnet.rounds.algorithm.outer_optimizer import outer_momentum
from p2pnet.rounds.algorithm.outer_step import GRAIN, inner_beta1, warmup_factor

ALONE, SYNCHRONOUS, ROUNDS = "alone", "synchronous", "rounds"
TORCHFT, HIVEMIND = "torchft", "hivemind"  # their peers keep optimizer state between rounds
PEERS, BATCH, CONTEXT = 4, 8, 96
RATE, BETA = 2e-3, 0.9
SIZES = {"tiny": (48, 2), "small": (96, 3), "large": (256, 4)}  # 0.1, 0.4, 3.4 million parameters
_USUAL = Settings()


class Block(nn.Module):
    """A pre-norm transformer block with four heads."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.n1, self.n2 = nn.LayerNorm(width), nn.LayerNorm(width)
        self.qkv, self.out = nn.Linear(width, 3 * width), nn.Linear(width, width)
        self.up, self.down = nn.Linear(width, 4 * width), nn.Linear(4 * width, width)

    def forward(self, x: Tensor) -> Tensor:
        texts, length, width = x.shape
        heads = self.qkv(self.n1(x)).view(texts, length, 3, 4, width // 4)
        q, k, v = heads.permute(2, 0, 3, 1, 4)
        seen = F.scaled_dot_product_attention(q, k, v, is_causal=True)
        x = x + self.out(seen.transpose(1, 2).reshape(x.shape))
        out: Tensor = x + self.down(F.gelu(self.up(self.n2(x))))
        return out


class Model(nn.Module):
    """Predicts the next byte."""

    def __init__(self, width: int, blocks: int) -> None:
        super().__init__()
        self.e, self.p = nn.Embedding(256, width), nn.Embedding(CONTEXT, width)
        self.b = nn.Sequential(*(Block(width) for _ in range(blocks)))
        self.n, self.h = nn.LayerNorm(width), nn.Linear(width, 256)

    def forward(self, x: Tensor) -> Tensor:
        out: Tensor = self.h(self.n(self.b(self.e(x) + self.p.weight)))
        return out


def loss_of(model: Model, text: Tensor, gen: torch.Generator, count: int = BATCH) -> Tensor:
    """The loss on random windows of a text."""
    at = torch.randint(0, len(text) - CONTEXT - 1, (count,), generator=gen)
    rows = torch.stack([text[i : i + CONTEXT + 1] for i in at.tolist()])
    return F.cross_entropy(model(rows[:, :-1]).flatten(0, 1), rows[:, 1:].flatten())


class Trained:
    """A model and its AdamW optimizer, with 50 warmup steps and cosine decay."""

    def __init__(self, size: str, seed: int, steps: int) -> None:
        torch.manual_seed(seed)
        self.model = Model(*SIZES[size])
        self._steps = steps
        self.reset_optimizer()

    def reset_optimizer(self, beta: float = BETA) -> None:
        """Resets the optimizer state."""
        self._optimizer = torch.optim.AdamW(
            self.model.parameters(), lr=RATE, betas=(beta, 0.95), weight_decay=0.1
        )

    def step(
        self, step: int, text: Tensor, gens: Sequence[torch.Generator], share: float = 1.0
    ) -> None:
        """One step on a batch from each generator, at `share` of the learning rate."""
        falls = 0.1 + 0.45 * (1 + math.cos(math.pi * step / self._steps))
        self._optimizer.param_groups[0]["lr"] = RATE * min(1, (step + 1) / 50) * falls * share
        self._optimizer.zero_grad()
        for gen in gens:
            torch.autograd.backward(loss_of(self.model, text, gen) / len(gens))
        nn.utils.clip_grad_norm_(self.model.parameters(), 1)
        self._optimizer.step()

    def weights(self) -> Tensor:
        """All parameters as one vector."""
        return nn.utils.parameters_to_vector(self.model.parameters()).detach()

    def put(self, weights: Tensor) -> None:
        """Replaces the parameters."""
        nn.utils.vector_to_parameters(weights.clone(), self.model.parameters())


def train_in_rounds(
    peers: Sequence[Trained],
    text: Tensor,
    gens: Sequence[torch.Generator],
    steps: int,
    seed: int,
    how: str,
    rounds: Settings,
) -> None:
    """Trains in rounds, each peer on its own shard of the text. The first peer gets the result."""
    parts, random = text.chunk(len(gens)), np.random.default_rng(seed)
    weights = peers[0].weights()
    velocity = torch.zeros_like(weights)
    length, warmup = rounds.rounds, rounds.round_warmup if how == ROUNDS else 0
    for begin in range(0, steps, length):
        total = torch.zeros_like(weights)
        for peer, part, gen in zip(peers, parts, gens, strict=True):
            peer.put(weights)
            if how == ROUNDS:
                peer.reset_optimizer(inner_beta1(BETA, warmup))
            for step in range(begin, min(begin + length, steps)):
                peer.step(step, part, [gen], warmup_factor(warmup, step - begin))
            change = weights - peer.weights()
            if how == ROUNDS:
                noise = random.random(len(weights), np.float32) - np.float32(0.5)
                change = torch.from_numpy(through(change.numpy(), "int8", noise, GRAIN))
            total += change / len(gens)
        # hivemind averages the weights
        momentum = 0.0 if how == HIVEMIND else rounds.round_momentum
        if how == ROUNDS:
            momentum = outer_momentum(momentum, length, begin + length)
        velocity = velocity * momentum + total
        weights = weights - rounds.round_rate * (total + velocity * momentum)
    peers[0].put(weights)


def main() -> None:
    """Prints the loss on held-out text."""
    parser = argparse.ArgumentParser(description=main.__doc__)
    parser.add_argument("how", choices=(ALONE, SYNCHRONOUS, ROUNDS, TORCHFT, HIVEMIND))
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--steps", type=int, default=1200)
    parser.add_argument("--size", choices=SIZES, default="small")
    parser.add_argument("--round", type=int, default=ROUND_STEPS, help="inner steps")
    parser.add_argument("--rate", type=float, default=_USUAL.round_rate)
    parser.add_argument("--momentum", type=float, default=_USUAL.round_momentum)
    parser.add_argument("--warmup", type=int)
    parser.add_argument("--beta", type=float, default=BETA, help="Adam's beta1, without rounds")
    how = parser.parse_args()
    warmup = usual_warmup(how.round, "AdamW") if how.warmup is None else how.warmup
    rounds = Settings(
        rounds=how.round, round_rate=how.rate, round_momentum=how.momentum, round_warmup=warmup
    )
    torch.set_num_threads(1)
    library = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    read = bytearray(b"".join(path.read_bytes() for path in library))
    text = torch.frombuffer(read, dtype=torch.uint8).long()
    known = int(len(text) * 0.95)
    gens = [torch.Generator().manual_seed(100 * how.seed + peer) for peer in range(PEERS)]
    trained, began = Trained(how.size, how.seed, how.steps), time.perf_counter()
    if how.how not in (ALONE, SYNCHRONOUS):
        others = [Trained(how.size, how.seed, how.steps) for _ in gens[1:]]
        train_in_rounds(
            [trained, *others], text[:known], gens, how.steps, how.seed, how.how, rounds
        )
    else:
        trained.reset_optimizer(how.beta)
        for step in range(how.steps):
            trained.step(step, text[:known], gens if how.how == SYNCHRONOUS else gens[:1])
    gen = torch.Generator().manual_seed(7)
    with torch.no_grad():
        unseen = [loss_of(trained.model, text[known:], gen, 32).item() for _ in range(20)]
    took_s = time.perf_counter() - began
    print(f"{how.how}, seed {how.seed}: loss {sum(unseen) / 20:.3f}, {took_s:.0f} s")


if __name__ == "__main__":
    main()
