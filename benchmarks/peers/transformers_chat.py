"""transformers' `generate` in one process; driven over a pipe.

python -m benchmarks.peers.transformers_chat MODEL DTYPE
"""

from __future__ import annotations

import sys
import time
from typing import Any

import torch
from transformers import AutoModelForCausalLM

from benchmarks.peers import control


def main(name: str, dtype: str) -> None:
    """Executes commands until stdin closes."""
    model = AutoModelForCausalLM.from_pretrained(name, dtype=getattr(torch, dtype))

    def write(prompt: list[int], tokens: int) -> dict[str, Any]:
        """Greedy decoding."""
        began = time.perf_counter()
        found = model.generate(
            torch.tensor([prompt]),
            attention_mask=torch.ones(1, len(prompt), dtype=torch.long),
            max_new_tokens=tokens,
            min_new_tokens=tokens,
            do_sample=False,
        )
        took_s = time.perf_counter() - began
        return {"took_s": took_s, "tokens": found[0, len(prompt) :].tolist()}

    control.write_reply(ready=True)
    while command := control.listen():
        command.pop("do")
        control.write_reply(**write(**command))


if __name__ == "__main__":
    main(*sys.argv[1:])
