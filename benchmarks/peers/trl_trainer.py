"""Trains a LoRA adapter with one of TRL's trainers, on one thread; driven over a pipe.

    python -m benchmarks.peers.trl_trainer MODEL RANK

TRL has its defaults, which include gradient checkpointing, but computes in float32: most CPUs are
several times slower in bfloat16.
"""

from __future__ import annotations

import re
import sys
import time
from typing import Any

import peft
import torch
import trl
from datasets import Dataset
from transformers import AutoModelForCausalLM, AutoTokenizer, TrainerCallback

from benchmarks.peers import control


class _Clock(TrainerCallback):
    def __init__(self) -> None:
        self.cpu_s: list[float] = []

    def on_epoch_begin(self, *_: Any, **__: Any) -> None:
        self._began_s = time.process_time()

    def on_epoch_end(self, *_: Any, **__: Any) -> None:
        self.cpu_s.append(time.process_time() - self._began_s)


def main(path: str, rank: str) -> None:
    """Executes commands until stdin closes."""
    torch.set_num_threads(1)
    tokenizer = AutoTokenizer.from_pretrained(path)
    tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
    lora = peft.LoraConfig(r=int(rank), lora_alpha=2 * int(rank), target_modules="all-linear")

    def train(kind: str, rows: list[Any], settings: dict[str, Any], pattern: str = "") -> Any:
        """The CPU time of each epoch. GRPO rewards the replies that match `pattern`."""

        def reward(completions: list[Any], **_: Any) -> list[float]:
            return [float(bool(re.search(pattern, each[0]["content"]))) for each in completions]

        usual = {"use_cpu": True, "bf16": False, "save_strategy": "no", "disable_tqdm": True}
        clock = _Clock()
        getattr(trl, f"{kind}Trainer")(
            AutoModelForCausalLM.from_pretrained(path, dtype=torch.float32),
            args=getattr(trl, f"{kind}Config")(**usual, **settings),
            train_dataset=Dataset.from_list(rows),
            processing_class=tokenizer,
            peft_config=lora,
            callbacks=[clock],
            **({"reward_funcs": reward} if pattern else {}),
        ).train()
        return clock.cpu_s

    control.write_reply(version=trl.__version__)
    while command := control.listen():
        command.pop("do")
        control.write_reply(cpu_s=train(**command))


if __name__ == "__main__":
    main(*sys.argv[1:])
