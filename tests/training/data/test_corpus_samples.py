"""Corpora and stored tokens as the training data of packed networks."""

import asyncio
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from corpus_session import OWNER, PACKED, SPEC, WINDOWED, samples
from corpus_session import session as session

from p2pnet.client import datasets
from p2pnet.data import token_shards
from p2pnet.data.arrays import Samples
from p2pnet.data.dataset_json import count_of, dataset_json
from p2pnet.data.fitting import fit, fitted
from p2pnet.data.shards import assemble
from p2pnet.errors import UsageError
from p2pnet.graph.spec import load_spec
from p2pnet.language.text.documents import DocumentEncoder
from p2pnet.rounds.host.round_samples import AssignedSamples, part_sizes
from p2pnet.training.data.training_data import TrainingData
from p2pnet.v1.records_pb2 import Dataset, Tokens


def made_by(tokenizer: str) -> Dataset:
    return Dataset(tokens=Tokens(tokenizer=tokenizer))


def test_a_corpus_is_tokenized_once_and_split_by_percentages(session, monkeypatch):
    x, y = samples(session, "text:corpus")
    assert (np.shape(x), [row[-1] for row in y].count(ord("\n"))) == ((20, 16), 5)
    assert np.shape(samples(session, "text:corpus", max_length=8)[0]) == (40, 8)
    monkeypatch.delattr(DocumentEncoder, "write")
    assert samples(session, "text:corpus[:80%]") == (x[:16], y[:16])
    assert samples(session, "text:corpus[80%:]") == samples(session, "text:corpus[16:]")
    for ref, graph, options, why in (
        ("text:corpus[50%:50%]", PACKED, {}, "selects no samples of 20"),
        ("text:corpus[:80%]", WINDOWED, {}, "percentages select only"),
        ("text:corpus", PACKED, {"max_length": 17}, "1 to 16 tokens, not 17"),
        ("text:corpus", WINDOWED, {"max_length": 8}, "leave out --max-length"),
    ):
        with pytest.raises(UsageError, match=why):
            samples(session, ref, graph, **options)


def test_networks_without_max_length_get_windows_of_the_joined_files(session):
    x, y = samples(session, "text:corpus", WINDOWED)
    assert np.shape(x) == np.shape(y) == ((5 * 65 - 1) // 8, 8)


def test_stored_tokens_are_the_local_samples_whole_and_by_shard(session):
    source = TrainingData("text:corpus")
    dataset = asyncio.run(source.register(session, OWNER, "mine", PACKED))
    assert samples(session, "mine[3:9]") == samples(session, "text:corpus[3:9]")
    assert asyncio.run(TrainingData("mine").upload(session, OWNER, PACKED))[0] == dataset.dataset_id
    row = dataset_json(dataset, [])
    assert (row["tokens"], row["source"], row["x"]["shape"]) == (320, "text:corpus", [16])
    local = asyncio.run(source.samples(session, PACKED))

    async def fetch(part):
        return await session.get_blob("", dataset.about.shards[part])

    assert sum(part_sizes(dataset)) == 20 > 2 * max(part_sizes(dataset))
    assigned = AssignedSamples(PACKED, dataset, "")
    for part, size in enumerate(part_sizes(dataset)):
        x, _ = asyncio.run(assigned._load_part(part, fetch))
        assert len(x) == size
        assert np.array_equal(x[:], assigned._select_part(part, local)[0][:])
    copy = asyncio.run(datasets.register_copy(session, OWNER, "copy", dataset, ["holder"]))
    assert (copy.about.shards, copy.about.tokens) == (dataset.about.shards, dataset.about.tokens)
    assert copy.about.sources == dataset.about.sources


def test_stored_tokens_are_refused_where_they_mean_something_else(session):
    x, y = asyncio.run(TrainingData("text:corpus").samples(session, PACKED))
    asyncio.run(datasets.register(session, OWNER, "theirs", x, y, made_by("other")))
    asyncio.run(datasets.register(session, OWNER, "mine", x, y, made_by("bytes")))
    for ref, graph, options, why in (
        ("theirs", PACKED, {}, "another tokenizer"),
        ("mine", WINDOWED, {}, "created without a max_length"),
        ("mine", load_spec(SPEC | {"max_length": 15}), {}, "16 tokens, but lm takes at most 15"),
        ("mine", PACKED, {"max_length": 8}, "tokenized already"),
    ):
        with pytest.raises(UsageError, match=why):
            asyncio.run(TrainingData(ref, **options).upload(session, OWNER, graph))
    with pytest.raises(UsageError, match="stored for a model"):
        asyncio.run(TrainingData.of_arrays(x, y).register(session, OWNER, "other"))


def test_a_stored_text_is_tokenized_like_its_file(session):
    asyncio.run(TrainingData("text:corpus/a").register(session, OWNER, "bytes"))
    assert samples(session, "bytes") == samples(session, "text:corpus/a")


@pytest.mark.parametrize("graph", [PACKED, WINDOWED], ids=["packed", "windows"])
def test_a_stored_folder_keeps_its_documents(session, tmp_path, graph):
    Path("corpus/f").write_bytes("\nüber\r\n\n".encode())
    Path("corpus/g").write_bytes(b"one\n<|endoftext|>\ntwo\n")
    folder = TrainingData(f"text:{tmp_path / 'corpus'}")
    dataset = asyncio.run(folder.register(session, OWNER, "mine", license="mit"))
    row = dataset_json(dataset, [])
    assert (row["source"], row["license"]) == ("text:corpus", "mit")
    assert (count_of(row), row["digest"]) == ((7, "document"), folder.about()["digest"])
    asyncio.run(datasets.register_copy(session, OWNER, "copy", dataset, ["holder"]))
    of_job, _ = asyncio.run(TrainingData("mine").upload(session, OWNER, graph))
    for name in ("mine", "copy", of_job):
        assert samples(session, name, graph) == samples(session, "text:corpus", graph)
    assert samples(session, "mine[2:9]", graph) == samples(session, "text:corpus[2:9]", graph)


def test_arrays_of_any_width_are_taken_up_to_the_longest_sample(session):
    x = np.ones((2, 20), np.int32)
    y = np.where(np.arange(20) < 16, x + 1, -100)
    assert fit(PACKED, x, y)[0].shape == (2, 20)
    assert fitted(PACKED, "x", x[:, :3], any_length=True).dtype == np.int64
    for given, why in (
        ((x, x), "a sample has 20 tokens"),
        ((x * 256, y), "a token 256"),
        ((x, np.where(y > 0, -1, y)), "a token -1"),
        ((x, x * -100), "every target is -100"),
        ((x, y[:, :5]), r"not \[2, 20\] and \[2, 5\]"),
        ((x / 2, y), "x must be tokens"),
    ):
        with pytest.raises(UsageError, match=why):
            fit(PACKED, *given)
    with pytest.raises(UsageError, match="tokenized already, in samples of up to 16"):
        asyncio.run(TrainingData("", Samples(x, y), max_length=8).samples(session, PACKED))
    with pytest.raises(UsageError, match=r"\[8\] per sample"):
        fitted(PACKED, "x", x)


async def use_corpus(folder, megabytes):
    """Tokenizes, stores, fetches and shuffles a corpus, as a client and a job's feeder do."""
    from p2pnet.data.datasets import batches

    with (folder / "text").open("w") as file:
        for _ in range(megabytes):
            file.write("Some words of text.\n" * 50_000)
    session, graph = SimpleNamespace(token_cache=folder), load_spec(SPEC | {"max_length": 512})
    x, y = await TrainingData(f"text:{folder / 'text'}").samples(session, graph)
    about = (await datasets.sign(OWNER, "", Samples(x, y), made_by("bytes"))).about
    shards = token_shards.encode_shards(x.samples, len(about.shards))

    async def fetch(number):
        return next(shards)

    x, y, _ = await assemble(about, range(len(about.shards)), fetch)
    assert sum((y >= 0).sum() for _, y in batches(x, y, 64, 0, 1)) == megabytes * 10**6


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.release
def test_ten_times_the_corpus_takes_the_same_memory(tmp_path):
    """The peak includes mapped pages. The larger corpus has 72 MB more of tokens."""
    program = f"""
import asyncio, pathlib, re, runpy, sys
sys.path[:] = {sys.path!r}  # with the tests' helpers
from p2pnet.language.text import documents
documents.BATCH_CHARS = 1 << 18  # whatever the number of cores
for size in (4, 40):
    asyncio.run(runpy.run_path({__file__!r})["use_corpus"](pathlib.Path({str(tmp_path)!r}), size))
    print(re.search(r"VmHWM:\\s*(\\d+)", pathlib.Path("/proc/self/status").read_text())[1])
"""
    done = subprocess.run([sys.executable, "-c", program], stdout=subprocess.PIPE, check=True)
    small_kib, large_kib = map(int, done.stdout.split())
    assert large_kib - small_kib < 20 << 10
