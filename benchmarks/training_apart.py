"""`python -m benchmarks.training_apart`: how much do peers learn that train apart, in rounds?

Plain torch on one thread, no network: a transformer learns the text of Python's library. One peer
trains it alone; four share each step; four train apart, each on its own quarter of the text, and
share what has changed as `p2pnet.features.diloco.outer_step` does, as torchft's `DiLoCo` with the
same settings, or as hivemind's `Optimizer(use_local_updates=True)`. See docs/performance.md.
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

from p2pnet.features.diloco.outer_step import GRAIN, inner_beta1, outer_momentum, warmup_factor
from p2pnet.graph.draft import ROUND_STEPS, Settings, usual_warmup
from p2pnet.hops.tensors import through

ALONE, IN_STEP, APART = "alone", "in-step", "apart"
TORCHFT, HIVEMIND = "torchft", "hivemind"  # whose peers keep their optimizers from round to round
PEERS, BATCH, CONTEXT = 4, 8, 96
RATE, BETA = 2e-3, 0.9
SIZES = {"tiny": (48, 2), "small": (96, 3), "large": (256, 4)}  # 0.1, 0.4, 3.4 million parameters
_USUAL = Settings()


class Block(nn.Module):
    """Attention with four heads, then two Linears, each beside the identity."""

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
    """The loss on some places of a text."""
    at = torch.randint(0, len(text) - CONTEXT - 1, (count,), generator=gen)
    rows = torch.stack([text[i : i + CONTEXT + 1] for i in at.tolist()])
    return F.cross_entropy(model(rows[:, :-1]).flatten(0, 1), rows[:, 1:].flatten())


class Trained:
    """A model that learns, by AdamW with a rate that rises for 50 steps and then falls."""

    def __init__(self, size: str, seed: int, steps: int) -> None:
        torch.manual_seed(seed)
        self.model = Model(*SIZES[size])
        self._steps = steps
        self.forget()

    def forget(self, beta: float = BETA) -> None:
        """The optimizer begins anew."""
        self._optimizer = torch.optim.AdamW(
            self.model.parameters(), lr=RATE, betas=(beta, 0.95), weight_decay=0.1
        )

    def step(
        self, step: int, text: Tensor, gens: Sequence[torch.Generator], share: float = 1.0
    ) -> None:
        """One step on a batch of each generator, with a share of the rate."""
        falls = 0.1 + 0.45 * (1 + math.cos(math.pi * step / self._steps))
        self._optimizer.param_groups[0]["lr"] = RATE * min(1, (step + 1) / 50) * falls * share
        self._optimizer.zero_grad()
        for gen in gens:
            torch.autograd.backward(loss_of(self.model, text, gen) / len(gens))
        nn.utils.clip_grad_norm_(self.model.parameters(), 1)
        self._optimizer.step()

    def weights(self) -> Tensor:
        """All of them."""
        return nn.utils.parameters_to_vector(self.model.parameters()).detach()

    def put(self, weights: Tensor) -> None:
        """Goes on with others."""
        nn.utils.vector_to_parameters(weights.clone(), self.model.parameters())


def train_apart(
    peers: Sequence[Trained],
    text: Tensor,
    gens: Sequence[torch.Generator],
    steps: int,
    seed: int,
    how: str,
    rounds: Settings,
) -> None:
    """Rounds of peers that each have a part of the text; the first one has the result."""
    parts, random = text.chunk(len(gens)), np.random.default_rng(seed)
    weights = peers[0].weights()
    speed = torch.zeros_like(weights)
    length, warmup = rounds.rounds, rounds.round_warmup if how == APART else 0
    for begin in range(0, steps, length):
        total = torch.zeros_like(weights)
        for it, part, gen in zip(peers, parts, gens, strict=True):
            it.put(weights)
            if how == APART:
                it.forget(inner_beta1(BETA, warmup))
            for step in range(begin, min(begin + length, steps)):
                it.step(step, part, [gen], warmup_factor(warmup, step - begin))
            change = weights - it.weights()
            if how == APART:
                noise = random.random(len(weights), np.float32) - np.float32(0.5)
                change = torch.from_numpy(through(change.numpy(), "int8", noise, GRAIN))
            total += change / len(gens)
        momentum = 0.0 if how == HIVEMIND else rounds.round_momentum  # the mean of all weights
        if how == APART:
            momentum = outer_momentum(momentum, length, begin + length)
        speed = speed * momentum + total
        weights = weights - rounds.round_rate * (total + speed * momentum)
    peers[0].put(weights)


def main() -> None:
    """Prints the loss on text that nobody has trained on."""
    parser = argparse.ArgumentParser(description=main.__doc__)
    parser.add_argument("how", choices=(ALONE, IN_STEP, APART, TORCHFT, HIVEMIND))
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--steps", type=int, default=1200)
    parser.add_argument("--size", choices=SIZES, default="small")
    parser.add_argument("--round", type=int, default=ROUND_STEPS, help="its steps")
    parser.add_argument("--rate", type=float, default=_USUAL.round_rate)
    parser.add_argument("--momentum", type=float, default=_USUAL.round_momentum)
    parser.add_argument("--warmup", type=int)
    parser.add_argument("--beta", type=float, default=BETA, help="Adam's first, without rounds")
    how = parser.parse_args()
    warmup = usual_warmup(how.round, "AdamW") if how.warmup is None else how.warmup
    rounds = Settings(
        rounds=how.round, round_rate=how.rate, round_momentum=how.momentum, round_warmup=warmup
    )
    torch.set_num_threads(1)
    library = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    read = bytearray(b"".join(it.read_bytes() for it in library))
    text = torch.frombuffer(read, dtype=torch.uint8).long()
    known = int(len(text) * 0.95)
    gens = [torch.Generator().manual_seed(100 * how.seed + peer) for peer in range(PEERS)]
    it, began = Trained(how.size, how.seed, how.steps), time.perf_counter()
    if how.how not in (ALONE, IN_STEP):
        others = [Trained(how.size, how.seed, how.steps) for _ in gens[1:]]
        train_apart([it, *others], text[:known], gens, how.steps, how.seed, how.how, rounds)
    else:
        it.forget(how.beta)
        for step in range(how.steps):
            it.step(step, text[:known], gens if how.how == IN_STEP else gens[:1])
    gen = torch.Generator().manual_seed(7)
    with torch.no_grad():
        unseen = [loss_of(it.model, text[known:], gen, 32).item() for _ in range(20)]
    took_s = time.perf_counter() - began
    print(f"{how.how}, seed {how.seed}: loss {sum(unseen) / 20:.3f}, {took_s:.0f} s")


if __name__ == "__main__":
    main()
