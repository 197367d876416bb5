"""Documents are tokenized in chunks, with the result of tokenizing them whole."""

import random

import numpy as np
import pytest
from tokenizer_files import KINDS, TEXT, files

from p2pnet.data.token_samples import TokenWriter
from p2pnet.language.text import documents
from p2pnet.language.text.documents import DocumentEncoder
from p2pnet.language.text.joined_documents import DocumentSplitter
from p2pnet.language.text.tokenizer import PretrainedTokenizer

BEGIN, END = 1, 2


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch):
    monkeypatch.setattr(documents, "CHUNK_CHARS", 200)
    monkeypatch.setattr(documents, "BATCH_CHARS", 1500)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.more
def test_chunks_give_the_tokens_of_the_whole_text(kind):
    tokenizer, rng = PretrainedTokenizer(files(KINDS[kind]())), random.Random(0)
    words = [*TEXT.split(" "), TEXT, " ", " ", "\n", " " * 150, "1234567" * 50, "東" * 700, "'s"]
    texts = ["".join(rng.choices(words, k=count)) for count in (1, 30, 400)]
    for text, tokens in zip(texts, DocumentEncoder(tokenizer).encode(texts), strict=True):
        assert tokens.tolist() == [*tokenizer.encode(text), END]


@pytest.mark.parametrize("max_length", [1, 7, 64, 5000])
@pytest.mark.more
def test_samples_lose_no_target_and_never_span_documents(max_length):
    tokenizer = PretrainedTokenizer(files(KINDS["GPT-2"]()))
    encoder, writer = DocumentEncoder(tokenizer), TokenWriter(tokenizer.size)
    texts = [TEXT * 30, "a", "</s><s> stay text"]
    pieces = [[text[at : at + 99] for at in range(0, len(text), 99)] for text in texts]
    encoder.write(pieces, max_length, writer)
    samples, whole = writer.finish(), encoder.encode(texts)
    assert [(tokens == END).sum() + (tokens == BEGIN).sum() for tokens in whole] == [2, 2, 2]
    assert len(samples) == sum(-(-(len(tokens) - 1) // max_length) for tokens in whole)
    x, y = samples.x[:], samples.y[:]
    assert np.array_equal(x[y >= 0], np.concatenate([tokens[:-1] for tokens in whole]))
    assert np.array_equal(y[y >= 0], np.concatenate([tokens[1:] for tokens in whole]))


def test_text_without_boundaries_is_cut_anyway(monkeypatch):
    monkeypatch.setattr(documents, "CHUNK_CHARS_MAX", 1000)
    tokenizer = PretrainedTokenizer(files(KINDS["GPT-2"]()))
    encoder = DocumentEncoder(tokenizer)
    assert max(len(chunk.text) for chunk in encoder._chunks(["ab" * 5000])) < 1400
    assert b"".join(map(tokenizer.spell, encoder.encode(["ab" * 5000])[0][1:-1])) == b"ab" * 5000


@pytest.mark.parametrize("size", [1, 5, 1000])
def test_an_end_token_on_its_own_line_separates_documents(size):
    splitter = DocumentSplitter(PretrainedTokenizer(files(KINDS["GPT-2"]())))

    def split(text):
        pieces = [text[at : at + size] for at in range(0, len(text), size)]
        return ["".join(document) for document in splitter.split([pieces])]

    joined = "\na\n\nb\n<|endoftext|>\r\n c\n</s>\n\n<|endoftext|>\nd\n<|endoftext|>"
    assert split(joined) == ["\na\n\nb\n", " c\n", "d\n"]
    assert (splitter.count, splitter.has_special_tokens) == (3, False)
    assert split("end = '<|endoftext|>'\n") == ["end = '<|endoftext|>'\n"]
    assert splitter.has_special_tokens
