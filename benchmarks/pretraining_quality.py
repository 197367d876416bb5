"""`python -m benchmarks.pretraining_quality`: the validation loss of a plain torch loop.

It is the baseline for `p2pnet train NAME` with the same options: transformers' model for the config
of network NAME, newly initialized, with the network's optimizer and the same tokens in the same
batches. It needs a running node, and does not change the network. See docs/design/performance.md.
"""

from __future__ import annotations

import argparse
import tempfile
import time
from pathlib import Path
from typing import Any

import torch
import transformers
from torch.nn import functional as F

import p2pnet
from p2pnet.data.datasets import batches
from p2pnet.data.packing import sample_lengths, trained_tokens
from p2pnet.graph.lr_schedule import parse_schedule


def summed_losses(model: Any, x: Any, y: Any) -> Any:
    """Yields each sample's summed loss. One sample at a time needs no padding."""
    for tokens, targets, length in zip(x, y, sample_lengths(y), strict=True):
        logits = model(torch.from_numpy(tokens[None, :length]), use_cache=False).logits[0]
        yield F.cross_entropy(logits, torch.from_numpy(targets[:length]), reduction="sum")


def main() -> None:
    """Trains for one epoch, and prints the validation loss."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("name")
    parser.add_argument("--data", required=True)
    parser.add_argument("--validate", required=True)
    parser.add_argument("--batch-size", type=int, default=8)
    parser.add_argument("--schedule", default="constant")
    parser.add_argument("--warmup", type=int, default=0)
    parser.add_argument("--threads", type=int, default=1)
    options = parser.parse_args()
    torch.set_num_threads(options.threads)
    torch.manual_seed(0)
    with p2pnet.Client() as client, tempfile.TemporaryDirectory() as folder:
        network = client.network(options.name)
        graph, (x, y) = network.graph, network.samples(options.data, lazy=True)
        if graph.optimizer.type == "Muon":
            parser.error("torch's Muon has other settings: import with --optimizer AdamW")
        held_x, held_y = network.samples(options.validate, held_out=True)
        network.export(Path(folder, "model"))
        config = transformers.AutoConfig.from_pretrained(Path(folder, "model"))
    model = transformers.AutoModelForCausalLM.from_config(config, dtype=torch.float32)
    optimizer = getattr(torch.optim, graph.optimizer.type)(
        model.parameters(), **graph.optimizer.config
    )
    schedule = parse_schedule(options.schedule, options.warmup)
    steps, tokens, began = -(-len(x) // options.batch_size), 0, time.process_time()
    rates = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda at: schedule.rate(at + 1, steps))
    for batch_x, batch_y in batches(x, y, options.batch_size, 0, 1):
        for loss in summed_losses(model, batch_x, batch_y):
            (loss / trained_tokens(batch_y)).backward()
        if graph.clip_norm:
            torch.nn.utils.clip_grad_norm_(model.parameters(), graph.clip_norm)
        optimizer.step()
        optimizer.zero_grad()
        rates.step()
        tokens += trained_tokens(batch_y)
    seconds = time.process_time() - began
    with torch.no_grad():
        total = sum(float(loss) for loss in summed_losses(model.eval(), held_x, held_y))
    print(
        f"validation loss {total / trained_tokens(held_y):.4f} after {steps} steps and "
        f"{tokens:,} tokens, at {tokens / seconds:.0f} tokens per CPU second"
    )


if __name__ == "__main__":
    main()
