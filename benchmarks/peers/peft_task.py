"""peft learns a task, and transformers answers its rows; in float32 on one thread, over a pipe.

    python -m benchmarks.peers.peft_task MODEL

The adapter, the loss, AdamW, clipping and the schedule are those of `p2pnet train --adapter r=8`.
"""

from __future__ import annotations

import random
import sys
import time
from collections.abc import Sequence
from itertools import takewhile
from typing import Any

import peft
import torch
import torch.nn.functional as F
from torch.nn.utils.rnn import pad_sequence
from transformers import AutoModelForCausalLM, AutoTokenizer

from benchmarks.peers import control
from p2pnet.graph.lr_schedule import usual_schedule
from p2pnet.graph.settings import USUAL_CLIP_NORM

_RANK, _IGNORED = 8, -100
_GENERATED_AT_ONCE = 32

Sample = tuple[list[int], list[int]]  # the tokens of a prompt, and of its reply


class Rival:
    """Its public methods are the commands."""

    def __init__(self, path: str) -> None:
        torch.manual_seed(0)
        self._tokenizer: Any = AutoTokenizer.from_pretrained(path)
        lora = peft.LoraConfig(r=_RANK, lora_alpha=2 * _RANK, target_modules="all-linear")
        base = AutoModelForCausalLM.from_pretrained(path, dtype=torch.float32)
        self._model: Any = peft.get_peft_model(base, lora)

    def train(
        self, rows: list[list[str]], steps: int, batch: int, lr: float, is_plain: bool = False
    ) -> dict[str, Any]:
        """Trains on rows of a question and a reply, which it shuffles in each epoch.

        Args:
            is_plain: like peft's defaults, it pads whole batches, and computes all logits.
                Otherwise it gets the same gradients with much less work.
        """
        samples, rng = [self._sample(*row) for row in rows], random.Random(0)
        params = [param for param in self._model.parameters() if param.requires_grad]
        optimizer, schedule = torch.optim.AdamW(params), usual_schedule(steps, None)
        waiting: list[Sample] = []
        loss_of = self._padded_loss if is_plain else self._packed_loss
        began_s = time.process_time()
        for step in range(1, steps + 1):
            while len(waiting) < batch:
                waiting += rng.sample(samples, len(samples))
            loss_of(waiting[:batch]).backward()
            del waiting[:batch]
            torch.nn.utils.clip_grad_norm_(params, USUAL_CLIP_NORM)
            optimizer.param_groups[0]["lr"] = lr * schedule.rate(step, steps)
            optimizer.step()
            optimizer.zero_grad()
        return {"cpu_s": time.process_time() - began_s}

    def answer(self, questions: list[str], tokens: int) -> dict[str, Any]:
        """Greedy replies of the merged model, in batches of similar length. It ends training."""
        model = self._model.merge_and_unload().eval()
        prompts, end = [*map(self._prompt, questions)], self._tokenizer.eos_token_id
        order = sorted(range(len(prompts)), key=lambda row: len(prompts[row]))
        replies, began_s = [""] * len(prompts), time.process_time()
        for at in range(0, len(order), _GENERATED_AT_ONCE):
            rows = order[at : at + _GENERATED_AT_ONCE]
            given = _padded([prompts[row] for row in rows], _IGNORED, "left")
            found = model.generate(
                given.clamp(min=0),
                attention_mask=given != _IGNORED,
                max_new_tokens=tokens,
                do_sample=False,
                pad_token_id=end,
            )
            for row, reply in zip(rows, found[:, given.shape[1] :], strict=True):
                replies[row] = self._tokenizer.decode(reply, skip_special_tokens=True).strip()
        return {"cpu_s": time.process_time() - began_s, "replies": replies}

    def _padded_loss(self, samples: Sequence[Sample]) -> Any:
        x = _padded([(prompt + reply)[:-1] for prompt, reply in samples], 0)
        y = _padded([*map(_targets, samples)], _IGNORED)
        logits = self._model(input_ids=x, use_cache=False).logits
        return F.cross_entropy(logits.flatten(0, 1), y.flatten())

    def _packed_loss(self, samples: Sequence[Sample]) -> Any:
        """The samples are one sequence, which has their prompts' common start only once."""
        columns = zip(*(prompt[:-1] for prompt, _ in samples), strict=False)
        common = [each[0] for each in takewhile(lambda each: len(set(each)) == 1, columns)]
        start = len(common)
        tokens, targets = list(common), [_IGNORED] * start
        positions, owners = list(range(start)), [0] * start
        for number, (prompt, reply) in enumerate(samples, 1):
            own = (prompt + reply)[start:-1]
            tokens += own
            targets += _targets((prompt, reply))[start:]
            positions += range(start, start + len(own))
            owners += [number] * len(own)
        owner, y = torch.tensor(owners), torch.tensor(targets)
        visible = ((owner[:, None] == owner) | (owner == 0)).tril()
        model = self._model.get_base_model()
        hidden = model.model(
            input_ids=torch.tensor([tokens]),
            position_ids=torch.tensor([positions]),
            attention_mask=visible[None, None],
            use_cache=False,
        ).last_hidden_state[0]
        return F.cross_entropy(model.lm_head(hidden[y != _IGNORED]), y[y != _IGNORED])

    def _prompt(self, question: str) -> list[int]:
        messages = [{"role": "user", "content": question}]
        text = self._tokenizer.apply_chat_template(
            messages, add_generation_prompt=True, tokenize=False
        )
        return self._encode(text)

    def _sample(self, question: str, reply: str) -> Sample:
        return self._prompt(question), [*self._encode(reply), self._tokenizer.eos_token_id]

    def _encode(self, text: str) -> list[int]:
        return list(self._tokenizer.encode(text, add_special_tokens=False))


def _targets(sample: Sample) -> list[int]:
    prompt, reply = sample
    return [_IGNORED] * (len(prompt) - 1) + reply


def _padded(rows: Sequence[list[int]], value: int, side: str = "right") -> torch.Tensor:
    return pad_sequence([*map(torch.tensor, rows)], True, value, side)


def main(path: str) -> None:
    """Executes commands until stdin closes."""
    torch.set_num_threads(1)
    rival = Rival(path)
    control.write_reply(ready=True)
    while command := control.listen():
        control.write_reply(**getattr(rival, command.pop("do"))(**command))


if __name__ == "__main__":
    main(*sys.argv[1:])
