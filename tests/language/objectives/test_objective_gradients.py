"""The loss and gradients of DPO and GRPO equal those of their formulas in torch, and TRL's.

`make trl` installs TRL, and runs the cases that need it.
"""

from __future__ import annotations

from collections.abc import Generator, Sequence
from datetime import datetime
from fractions import Fraction
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from objective_jobs import write_model
from peft_comparison import _LARGE_LR, AdapterPair, Difference, _weights
from record_samples import assistant, user, written

from p2pnet.compute.state import decode_state, encode_state
from p2pnet.data.packing import sample_lengths
from p2pnet.data.token_samples import write_samples
from p2pnet.graph.compiled import Optimizer
from p2pnet.graph.compiler import changed
from p2pnet.language.data.preferences import PreferenceEncoder, pairs_of
from p2pnet.language.data.prompts import PromptEncoder
from p2pnet.language.data.sources import RecordFiles
from p2pnet.language.data.whole_samples import RecordEncoder
from p2pnet.language.objectives import packs
from p2pnet.language.objectives.dpo import Dpo
from p2pnet.language.objectives.grpo import Group, Grpo
from p2pnet.language.objectives.rehearsal import KL_WEIGHT, Rehearsal
from p2pnet.language.text.tokenizer import PretrainedTokenizer
from p2pnet.v1 import log_pb2
from p2pnet.vnode.training.local_trainer import LocalTrainer
from p2pnet.vnode.training.objective import Objective, WeightedBatch
from p2pnet.vnode.training.step_events import Metrics

needs_trl = [
    pytest.mark.release,
    pytest.mark.skipif(not find_spec("trl"), reason="needs `make trl`"),
    pytest.mark.filterwarnings("ignore"),
]
BETA, TEMPERATURE, GROUP, REWARD = 0.3, 0.7, 6, "pattern:^[A-Za-z]\n0.5*pattern:[0-9]"
TEXTS = [("The sky is", " blue.", " green, I think."), ("2 + 2 =", " 4", " 5"), ("Hi", "!", "?!")]
FORMATS = {
    "plain": [
        {"prompt": p, "chosen": c, "rejected": r, "chat_template": False} for p, c, r in TEXTS
    ],
    "plain, implicit": [{"chosen": p + c, "rejected": p + r} for p, c, r in TEXTS],
    "conversational": [
        {"prompt": [user(p)], "chosen": [assistant(c)], "rejected": [assistant(r)]}
        for p, c, r in TEXTS
    ],
    "conversational, implicit": [
        {"chosen": [user(p), assistant(c)], "rejected": [user(p), assistant(r)]}
        for p, c, r in TEXTS
    ],
}


class Models(AdapterPair):
    """One adapter in p2pnet and in peft, which `move` takes away from the `fixed` one."""

    def __init__(self, path: Path) -> None:
        super().__init__(write_model(path / "model"), path)
        self.path, self.model = path, self._model
        self.tokenizer = PretrainedTokenizer(self._files)
        self.graph = changed(
            self._graph, self._graph, optimizer=Optimizer("SGD", {"lr": _LARGE_LR})
        )
        self.fixed = LocalTrainer(self.graph, self._states, 0)

    def data(self, encoder: Any, rows: Sequence[object], *more: Any) -> tuple[Any, Any]:
        source = RecordFiles("a", {"a": written(self.path / "a.jsonl", *rows)})
        encode = encoder(self.tokenizer, 512, datetime(2026, 1, 1), *more).encode
        samples = [sample for row in source.rows() for sample in encode(row)]
        found = write_samples(((each.tokens, each.mask) for each in samples), 512)
        return found.x[:], found.y[:]

    def batch(self, objective: Objective, data: tuple[Any, Any]) -> WeightedBatch:
        def run() -> Generator[Any]:
            yield (yield from objective.batch(self.fixed, data, np.arange(len(data[0])), "seed"))

        return list(run())[-1]

    def move(self, factor: float) -> None:
        for vnode in self._trained():
            tensors = decode_state(self._states[vnode])[0]
            self._states[vnode] = encode_state({k: factor * v for k, v in tensors.items()}, 0)
        for param in self._params.values():
            param.data *= factor

    def logprobs(self, prompt: list[int], reply: list[int], temperature: float = 1) -> Any:
        logits = self.model(torch.tensor([prompt + reply[:-1]])).logits[0, len(prompt) - 1 :]
        return (logits / temperature).log_softmax(1)[range(len(reply)), reply]

    def assert_same_gradients(self, batch: WeightedBatch, loss: Any) -> None:
        trainer = LocalTrainer(self.graph, self._states, 0, is_inner_loop=True)
        list(trainer.passes(batch.micro_batches, token_weights=batch.token_weights))
        before, after = (
            _weights({vnode: states[vnode] for vnode in self._trained()})
            for states in (self._states, trainer.states())
        )
        ours = {name: (before[name] - after[name]) / _LARGE_LR for name in before}
        loss.backward()
        theirs = {name: param.grad.numpy() for name, param in self._params.items()}
        found = Difference.of(0, self._as_peft("gradients", ours), theirs)
        assert max(found.gradient, found.relative) < 1e-4

    def _trained(self) -> list[str]:
        return [vnode for vnode in self._states if not self.graph.is_frozen(vnode)]

    def trl(self, kind: str, rows: Sequence[object], settings: Any, **more: Any) -> Any:
        import trl
        from datasets import Dataset
        from transformers import AutoTokenizer

        usual = {"use_cpu": True, "bf16": False, "gradient_checkpointing": False}
        args = getattr(trl, f"{kind}Config")(str(self.path / "trl"), **usual, **settings)
        tokenizer = AutoTokenizer.from_pretrained(self.path / "model")
        more |= {"train_dataset": Dataset.from_list(rows), "processing_class": tokenizer}
        return getattr(trl, f"{kind}Trainer")(self.model, args=args, **more)


@pytest.fixture
def models(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Models:
    monkeypatch.setattr(packs, "PACK_TOKENS", 48)
    return Models(tmp_path)


@pytest.mark.parametrize(
    ("form", "by_trl"),
    [("plain", False), *(pytest.param(form, True, marks=needs_trl) for form in FORMATS)],
)
def test_dpo(models: Models, form: str, by_trl: bool) -> None:
    data = models.data(PreferenceEncoder, FORMATS[form])
    batch = models.batch(Dpo(BETA, {}), data)

    def log_odds() -> Any:
        sums = [models.logprobs(*side).sum() for pair in pairs_of(*data) for side in pair]
        return torch.stack(sums[::2]) - torch.stack(sums[1::2])

    trainer = models.trl("DPO", FORMATS[form], {"beta": BETA}) if by_trl else None
    reference = log_odds().detach()
    models.move(3)
    if trainer:
        loss = trainer.compute_loss(
            models.model, trainer.data_collator(list(trainer.train_dataset))
        )
    else:
        loss = -torch.nn.functional.logsigmoid(BETA * (log_odds() - reference)).mean()
    models.assert_same_gradients(batch, loss)
    assert batch.metrics is not None
    assert batch.metrics().loss == pytest.approx(loss.item(), abs=1e-5)
    assert abs(loss.item() - np.log(2)) > 0.01


@pytest.mark.parametrize(
    ("is_aged", "by_trl"),
    [(True, False), *(pytest.param(aged, True, marks=needs_trl) for aged in (False, True))],
)
def test_grpo(models: Models, is_aged: bool, by_trl: bool) -> None:
    """Some replies are equal, and a group has no signal. Fresh ones have TRL's default loss."""
    groups: list[Group] = []

    class Recording(Grpo):
        def weighted(self, graph: Any, sampled: Sequence[Group]) -> WeightedBatch:
            (prompt, replies, _), *others, last = sampled
            groups.append(Group(prompt, [*replies[:3]] * 2, [1.0, 0.0, 0.5] * 2))
            groups.extend([*others, last._replace(rewards=[1.0] * GROUP)])
            return super().weighted(graph, groups)

    rows = [{"prompt": [user(prompt)], "answer": ""} for prompt, _, _ in TEXTS]
    terms = log_pb2.Objective(
        reward=REWARD, group_size=GROUP, temperature=TEMPERATURE, reply_tokens=5
    )
    batch = models.batch(
        Recording(terms, models.tokenizer).at([range(len(rows))]),
        models.data(PromptEncoder, rows, REWARD),
    )
    assert [group.has_signal for group in groups] == [True, True, False]
    sampled = [(group.prompt, reply.tokens) for group in groups for reply in group.replies]
    rewards = [reward for group in groups for reward in group.rewards]

    def logprobs() -> Any:
        return torch.cat([models.logprobs(*each, TEMPERATURE) for each in sampled])

    if by_trl:
        given = dict(
            zip(
                ("prompt_ids", "completion_ids"), map(list, zip(*sampled, strict=True)), strict=True
            )
        )
        settings = {"num_generations": GROUP, "temperature": TEMPERATURE, "num_iterations": 2}
        settings |= {"loss_type": "cispo", "epsilon_high": 2.0} if is_aged else {}
        trainer = models.trl(
            "GRPO", rows, {**settings, "per_device_train_batch_size": len(sampled)},
            reward_funcs=lambda **_: rewards, rollout_func=lambda *_: {**given, "logprobs": None},
        )  # fmt: skip
        trainer.current_gradient_accumulation_steps = 1
        models.model.train()
        inputs = trainer._generate_and_score_completions([r for r in rows for _ in range(GROUP)])
    old = logprobs().detach()
    models.move(5 if is_aged else 1)
    ratios = (logprobs() - old).exp().detach()
    assert (ratios.min() < 0.5 and ratios.max() > 2) == is_aged
    if by_trl:
        loss = trainer.compute_loss(models.model, inputs)
    else:
        table = torch.tensor(rewards).view(-1, GROUP)
        table = (table - table.mean(1, keepdim=True)) / (table.std(1, keepdim=True) + 1e-4)
        advantages = table.ravel().repeat_interleave(torch.tensor([len(r) for _, r in sampled]))
        loss = -(ratios.clamp(max=2) * advantages * logprobs()).mean()
    models.assert_same_gradients(batch, loss)


@pytest.mark.medium
def test_rehearsal(models: Models) -> None:
    """Positions 3 to 5 go with the rehearsed conversations 1 and 2."""
    taught, own = (
        models.data(RecordEncoder, [{"messages": [user(t[0]), assistant(t[side])]} for t in TEXTS])
        for side in (1, 2)
    )
    rehearsal = Rehearsal(own, Fraction(1, 2), {})
    batch = models.batch(rehearsal.at([range(3, 6)]), taught)
    assert len(batch.micro_batches) == 1
    added = [rehearsal.added_tokens(position) for position in (3, 4)]
    assert added == [round(1.5 * sample_lengths(own[1])[1]), 0]

    def logprobs(x: Any, y: Any) -> Any:
        return models.model(torch.tensor(x)).logits[torch.tensor(y >= 0)].log_softmax(1)

    reference = logprobs(own[0][1:], own[1][1:]).detach()
    models.move(3)
    divergence = (reference.exp() * (reference - logprobs(own[0][1:], own[1][1:]))).sum()
    targets = torch.tensor(taught[1][taught[1] >= 0])
    loss = torch.nn.functional.nll_loss(logprobs(*taught), targets)
    models.assert_same_gradients(batch, loss + KL_WEIGHT * divergence / len(targets))
    assert divergence > 0.01
    correct = int((logprobs(*taught).argmax(1) == targets).sum())
    assert batch.metrics() == Metrics(pytest.approx(loss.item(), rel=1e-4), correct, len(targets))
