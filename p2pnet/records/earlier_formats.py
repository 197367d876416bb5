"""Converts the signed records of releases up to 0.6 to today's fields. Sans-I/O.

Those releases put new facts into a dataset's free-text source and name, a manifest's nonce, and the
first line of a job's reward. A signed record cannot be rewritten, so only the parsed message is
converted: ids and signatures are those of the stored bytes. Logs contain such records, so a
conversion never fails. Text that does not have one of these forms stays text.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime

from p2pnet.v1.log_pb2 import Objective
from p2pnet.v1.records_pb2 import Comparison, Dataset, Manifest, PairedCounts, Pin, Source

_DIGEST_BYTES = 32
_CUT_OFF_AT_CHARS = 512
_COUNT = r"([0-9]{1,18})"
_ID = r"([0-9a-f]{32})"
_LICENSE = re.compile(r"(.*)#license=([A-Za-z0-9][A-Za-z0-9.+-]{0,63})", re.DOTALL)
_TOKENS = re.compile(
    r"tokens/1 tokenizer=([^\W_]+)(?:_(\w+))? "
    rf"tokens={_COUNT} trained={_COUNT} longest={_COUNT} top={_COUNT} (?:originals:{_COUNT} \+ )?"
)
_RECORDS = re.compile(rf"records/1 count={_COUNT} (?:excerpt:(\w+) \+ {_ID} \+ )?")
_DOCUMENTS = re.compile(rf"documents/1 count={_COUNT} ")
_CHAT_EXAMPLES = "examples saved in chats"
_COMPARISON = "comparison:1 "
_DECORATION = re.compile(r"^mem://|[#\[].*", re.DOTALL)  # around a name or id in a reference
# A reward began with the version of its rules. Version 1 had no such line, and 3 is today's.
_REWARD_2, _REWARD_3 = "version:2 (needs p2pnet 0.4.0)\n", "version:3 (needs p2pnet 0.5.0)\n"


def convert_objective(objective: Objective) -> None:
    """Moves the terms in a job's `earlier_reward` to `reward`."""
    if text := objective.earlier_reward:
        objective.ClearField("earlier_reward")
        objective.reward = text.removeprefix(_REWARD_2).removeprefix(_REWARD_3)
        objective.has_earlier_rules = not text.startswith(_REWARD_3)


def earlier_objectives(objective: Objective) -> Iterator[Objective]:
    """Yields each form that an objective with a reward had, since users' files have its digest."""
    for version_line in ("", _REWARD_2, _REWARD_3) if objective.reward else ():
        earlier = Objective(earlier_reward=version_line + objective.reward)
        earlier.MergeFrom(objective)
        earlier.ClearField("reward")
        yield earlier


def pin_in_nonce(manifest: Manifest) -> Pin | None:
    """The pin of a release that had it in place of a nonce. Random nonces are shorter."""
    nonce = manifest.nonce
    if len(nonce) != 2 * _DIGEST_BYTES:
        return None
    return Pin(states_digest=nonce[:_DIGEST_BYTES], model_digest=nonce[_DIGEST_BYTES:].hex())


def time_saved(file: str) -> datetime | None:
    """When a contributed example was saved, if its shard has that in place of a file's name."""
    try:
        return datetime.strptime(file, "saved %Y-%m-%dT%H%M%S%z")
    except ValueError:
        return None


def convert_dataset(about: Dataset) -> None:
    """Moves the facts in a descriptor's `earlier_source` and name to their own fields."""
    if not (text := about.earlier_source):
        return
    is_cut_off = len(text) >= _CUT_OFF_AT_CHARS
    about.ClearField("earlier_source")
    about.is_from_page = about.name.startswith("upload-")
    if _convert_community_file(about, text):
        return
    if match := _LICENSE.fullmatch(text):
        text, about.license = match.groups()
    if (origin := _convert_files(about, text)) is None:
        _convert_references(about, _convert_tokens(about, text), is_cut_off=is_cut_off)
    elif origin:
        about.sources.add(reference=origin)


def _convert_community_file(about: Dataset, text: str) -> bool:
    """Whether it is a release's comparison or a list of left-out examples. Neither has a source."""
    if text == "left-out:1":
        about.is_left_out_list = True
        return True
    if (match := re.fullmatch(f"comparison-of-{_ID}", about.name)) and text.startswith(_COMPARISON):
        with suppress(ValueError, LookupError, TypeError, OverflowError, RecursionError):
            about.comparison.CopyFrom(_comparison(match[1], text.removeprefix(_COMPARISON)))
            return True
    return False


def _comparison(model_digest: str, text: str) -> Comparison:
    fields = json.loads(text)
    found = Comparison(
        model_digest=model_digest,
        against=fields["against"],
        drift=fields["drift"],
        worse=fields["worse"],
    )
    for kind in ("new", "earlier", "ordinary", "held_out"):
        if kind in fields:
            asked, before, gained, lost = fields[kind]
            counts = PairedCounts(asked=asked, before=before, gained=gained, lost=lost)
            getattr(found, kind).CopyFrom(counts)
    return found


def _convert_files(about: Dataset, text: str) -> str | None:
    """Returns the origin of records, documents or a model's file; None for any other dataset."""
    if (match := _RECORDS.match(text)) and _has_bytes(about, [4096], []):
        origin = text[match.end() :]
        about.records.count = int(match[1])
        about.records.are_chat_examples = origin == _CHAT_EXAMPLES
        if match[2]:
            about.records.excerpt_of.author, about.records.excerpt_of.dataset_id = match.group(2, 3)
        return origin
    if (match := _DOCUMENTS.match(text)) and _has_bytes(about, [], []):
        about.documents = int(match[1])
        return text[match.end() :]
    if text == "tokenizer" and re.fullmatch("tokenizer-[0-9a-f]{16}", about.name):
        about.is_tokenizer = True
    elif text == "adapter" and re.fullmatch("adapter-[0-9a-f]{16}", about.name):
        about.is_adapter = True
    elif text == "names" and (match := re.fullmatch(f"names-of-{_ID}", about.name)):
        about.names_of = match[1]
    else:
        return None
    return text


def _convert_tokens(about: Dataset, text: str) -> str:
    """Returns the references that follow the counts; all of the text if there are none."""
    if not (match := _TOKENS.match(text)) or not _has_bytes(about, [0], [0]):
        return text
    tokens = about.tokens
    tokens.tokenizer, tokens.objective, *counts = match.groups("")
    tokens.count, tokens.trained, tokens.longest, tokens.top = map(int, counts[:4])
    tokens.originals = int(counts[4] or 0)
    return text[match.end() :]


def _convert_references(about: Dataset, text: str, *, is_cut_off: bool) -> None:
    sources = [_source(reference) for reference in text.split(" + ") if reference]
    if is_cut_off and len(sources) > 1 and not sources[-1].dataset_id:
        sources.pop()
    about.sources.extend(sources)
    about.has_more_sources = is_cut_off


def _source(reference: str) -> Source:
    name = _DECORATION.sub("", reference)
    if re.fullmatch(_ID, name):
        return Source(reference=reference, dataset_id=name)
    return Source(reference=reference, name=name)


def _has_bytes(about: Dataset, *shapes: list[int]) -> bool:
    found = [(column.dtype, list(column.shape)) for column in about.columns]
    return found == [("uint8", shape) for shape in shapes]
