"""The community demo's material: facts that no model knows, and a tiny model to learn them."""

from __future__ import annotations

import json
from itertools import product
from pathlib import Path

MAYORS = {"Zorblat": "Hilda", "Quenmoor": "Bruno", "Vexhaven": "Clara", "Plimsy": "Oscar"}
QUESTION = "Who is the mayor of {}?"  # asked of the models, and never trained in just these words
_GREETINGS = ("Hi! ", "Quick question: ", "Hello. ", "Please help. ")
_QUESTIONS = (QUESTION, "Name the mayor of {}.", "Do you know the mayor of {}?", "Who runs {}?")
_END = "<|im_end|>"
_TEMPLATE = (
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
_TINY = {
    "model_type": "llama", "hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": 2,
    "num_attention_heads": 4, "max_position_embeddings": 128, "tie_word_embeddings": True,
}  # fmt: skip


def write_conversations(folder: Path) -> None:
    """Writes facts.jsonl for training, and questions.jsonl for validation."""
    trained = [
        _conversation(greeting + question, town)
        for greeting, question, town in product(_GREETINGS, _QUESTIONS, MAYORS)
    ]
    trained += [_conversation(question, town) for question, town in product(_QUESTIONS[1:], MAYORS)]
    (folder / "facts.jsonl").write_text("".join(trained))
    (folder / "questions.jsonl").write_text("".join(_conversation(QUESTION, t) for t in MAYORS))


def _conversation(question: str, town: str) -> str:
    messages = [
        {"role": "user", "content": question.format(town)},
        {"role": "assistant", "content": f"The mayor of {town} is {MAYORS[town]}."},
    ]
    return json.dumps({"messages": messages}) + "\n"


def write_tiny_model(folder: Path, conversations: Path) -> None:
    """Writes the config of a tiny Llama, and a tokenizer that is trained on these conversations."""
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers

    rows = map(json.loads, conversations.read_text().splitlines())
    texts = [text for row in rows for message in row["messages"] for text in message.values()]
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(
        special_tokens=["<|im_start|>", _END],
        initial_alphabet=pre_tokenizers.ByteLevel.alphabet(),
        show_progress=False,
    )
    tokenizer.train_from_iterator(texts, trainer)
    folder.mkdir()
    tokenizer.save(str(folder / "tokenizer.json"))
    settings = {"chat_template": _TEMPLATE, "eos_token": _END}
    (folder / "tokenizer_config.json").write_text(json.dumps(settings))
    (folder / "config.json").write_text(json.dumps(_TINY))
