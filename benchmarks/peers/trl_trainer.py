"""Trains a LoRA adapter with one of TRL's trainers, on one thread; driven over a pipe.

    python -m benchmarks.peers.trl_trainer MODEL RANK

TRL has its defaults, which include gradient checkpointing, but computes in float32: most CPUs are
several times slower in bfloat16.
"""

from __future__ import annotations

import re
import statistics
import sys
import time
from collections.abc import Sequence
from typing import Any

import peft
import torch
import trl
from datasets import Dataset
from transformers import AutoModelForCausalLM, AutoTokenizer, TrainerCallback

from benchmarks.peers import control
from p2pnet.language.objectives.rewards import parse_reward

Row = dict[str, Any]


class _Clock(TrainerCallback):
    def __init__(self) -> None:
        self.cpu_s: list[float] = []

    def on_epoch_begin(self, *_: Any, **__: Any) -> None:
        self._began_s = time.process_time()

    def on_epoch_end(self, *_: Any, **__: Any) -> None:
        self.cpu_s.append(time.process_time() - self._began_s)


class _Commands:
    def __init__(self, path: str, rank: int) -> None:
        self._path = path
        self._lora = peft.LoraConfig(r=rank, lora_alpha=2 * rank, target_modules="all-linear")
        self._tokenizer = AutoTokenizer.from_pretrained(path, padding_side="left")
        self._tokenizer.pad_token = self._tokenizer.pad_token or self._tokenizer.eos_token

    def train(self, kind: str, rows: list[Row], settings: Row, pattern: str = "") -> Row:
        """The CPU time of each epoch. GRPO rewards the replies that match `pattern`."""

        def reward(completions: list[Any], **_: Any) -> list[float]:
            return [float(bool(re.search(pattern, each[0]["content"]))) for each in completions]

        clock, rewards = _Clock(), {"reward_funcs": reward} if pattern else {}
        self._trainer(kind, rows, settings, callbacks=[clock], **rewards).train()
        return {"cpu_s": clock.cpu_s}

    def learn(self, rows: list[Row], held_out: list[Row], reward: str, settings: Row) -> Row:
        """GRPO with one of p2pnet's rewards: its held-out mean before and after, and a reply."""

        def rewards(completion_ids: list[list[int]], answer: list[str], **_: Any) -> list[float]:
            return [*map(score, completion_ids, answer)]

        def score(reply: list[int], answer: str) -> float:
            has_ended = self._tokenizer.eos_token_id in reply
            return parse_reward(reward)(self._text(reply), answer) if has_ended else 0.0

        def evaluate() -> tuple[float, str]:
            replies = self._replies(trainer.model, held_out, settings["max_completion_length"])
            scores = rewards(replies, [row["answer"] for row in held_out])
            return statistics.fmean(scores), self._text(replies[0])

        chats = [row | {"prompt": _chat(row)} for row in rows]
        trainer = self._trainer("GRPO", chats, settings, reward_funcs=rewards)
        before, _ = evaluate()
        trainer.train()
        after, reply = evaluate()
        return {"before": before, "after": after, "reply": reply}

    def _trainer(self, kind: str, rows: list[Row], settings: Row, **more: Any) -> Any:
        usual = {"use_cpu": True, "bf16": False, "save_strategy": "no", "disable_tqdm": True}
        return getattr(trl, f"{kind}Trainer")(
            AutoModelForCausalLM.from_pretrained(self._path, dtype=torch.float32),
            args=getattr(trl, f"{kind}Config")(**usual, **settings),
            train_dataset=Dataset.from_list(rows),
            processing_class=self._tokenizer,
            peft_config=self._lora,
            **more,
        )

    def _replies(self, model: Any, rows: Sequence[Row], tokens: int) -> list[list[int]]:
        """Greedy ones."""
        prompts = self._tokenizer.apply_chat_template(
            [*map(_chat, rows)], add_generation_prompt=True, padding=True, return_tensors="pt"
        )
        written = model.generate(**prompts, max_new_tokens=tokens, do_sample=False, use_cache=True)
        replies: list[list[int]] = written[:, prompts["input_ids"].shape[1] :].tolist()
        return replies

    def _text(self, reply: list[int]) -> str:
        return str(self._tokenizer.decode(reply, skip_special_tokens=True))


def _chat(row: Row) -> list[Row]:
    return [{"role": "user", "content": row["prompt"]}]


def main(path: str, rank: str) -> None:
    """Executes commands until stdin closes."""
    torch.set_num_threads(1)
    commands = _Commands(path, int(rank))
    control.write_reply(version=trl.__version__)
    while command := control.listen():
        control.write_reply(**getattr(commands, command.pop("do"))(**command))


if __name__ == "__main__":
    main(*sys.argv[1:])
