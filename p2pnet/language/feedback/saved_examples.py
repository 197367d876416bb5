"""The training examples that a user has saved while chatting, in the data dir's folder `examples`.

Each is a JSONL file with one record in TRL's conversational format. So `train --data` reads the
folder, and the chat page and several terminals can save at once without a lock. Earlier turns are
part of the prompt, so only the reply that the user has judged is trained on.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from p2pnet.base.datadir import read_whole, write_whole
from p2pnet.base.units import format_size
from p2pnet.errors import UsageError, file_errors
from p2pnet.language.feedback.example_texts import ExampleTexts, texts_of
from p2pnet.language.feedback.revisions import Revision, revised

SAVED_EXAMPLES_MAX = 10_000
SAVED_EXAMPLES_BYTES_MAX = 32 << 20  # two versions fit a community's default limit for a member
SAVED_EXAMPLE_BYTES_MAX = 1 << 20
_HALF_ID = 16
_KINDS = ("prompt", "completion"), ("prompt", "chosen", "rejected")  # by their keys
_ID = re.compile(r"[0-9a-f]{32}")

Example = dict[str, Any]


def new_example(
    prompt: Sequence[Mapping[str, str]], reply: str, rejected: str | None = None
) -> Example:
    """Makes a conversation that ends with `reply`, or with `rejected` a preference pair.

    Raises:
        UsageError: a model could learn nothing from it.
    """
    if not prompt or prompt[-1]["role"] != "user" or not prompt[-1]["content"].strip():
        raise UsageError("an example needs a question: send a message first")
    replies = {"completion": reply} if rejected is None else {"chosen": reply, "rejected": rejected}
    if not all(text.strip() for text in replies.values()):
        raise UsageError("the reply is empty: write what the model should have answered")
    if reply == rejected:
        raise UsageError("the two replies are the same: keep or edit the reply instead")
    example = {"prompt": [{"role": turn["role"], "content": turn["content"]} for turn in prompt]}
    for key, text in replies.items():
        example[key] = [{"role": "assistant", "content": text}]
    return example


def example_id(example: Example) -> str:
    """Identifies an example by its content. The first half depends only on its kind and prompt."""
    return _id_prefix(example, example["prompt"]) + _half_id(example)


def have_same_prompt(one_id: str, other_id: str) -> bool:
    """Whether two examples are of one kind, and differ at most in their replies."""
    return one_id[:_HALF_ID] == other_id[:_HALF_ID]


def is_example_file(path: Path) -> bool:
    """Whether a file is named like a saved example."""
    return path.suffix == ".jsonl" and _ID.fullmatch(path.stem) is not None


def _id_prefix(keys: Iterable[str], prompt: object) -> str:
    return _half_id([sorted(keys), prompt])


def _replaces(example: Example, original: str | None, earlier: Example) -> bool:
    """Whether an example takes the place of an earlier one for the same prompt."""
    is_corrected = _taught_reply(earlier) == original != _taught_reply(example)
    both = example | earlier
    rejects_kept_reply = "rejected" in both and both["rejected"] == both.get("completion")
    return example.keys() == earlier.keys() or is_corrected or rejects_kept_reply


def _line_of(example: Example) -> bytes:
    # JavaScript and terminals can produce lone surrogates, which no tokenizer reads.
    line = json.dumps(example, ensure_ascii=False).encode(errors="replace") + b"\n"
    if len(line) > SAVED_EXAMPLE_BYTES_MAX:
        limit = format_size(SAVED_EXAMPLE_BYTES_MAX)
        raise UsageError(f"an example has up to {limit}: ask again in a new chat")
    return line


def _taught_reply(example: Example) -> str:
    return str(example["chosen" if "chosen" in example else "completion"][0]["content"])


def _half_id(value: object) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:_HALF_ID]


class SavedExamples:
    """The examples in one data dir. Its methods raise ResourceError if the disk fails."""

    def __init__(self, data_dir: Path) -> None:
        self.folder = data_dir.expanduser() / "examples"

    def save(
        self,
        example: Example,
        original: str | None = None,
        revisions: Sequence[Revision] = (),
        saved_at: datetime | None = None,
        replaces: str | None = None,
    ) -> str:
        """Saves an example in place of any of its kind for the same prompt. Returns its id.

        It also replaces one of the other kind that judges the same reply the opposite way.

        Args:
            original: the reply that the user was shown. If the example has another one in its
                place, no earlier example may still teach it.
            revisions: the user's edit, for the other examples from the same conversation.
            saved_at: its date, if it is restored after a deletion.
            replaces: the id of the example of which it is an edit.

        Raises:
            UsageError: it is too long, or too many are saved. Then nothing has changed.
        """
        line, changed = _line_of(example), self._revised(revisions)
        example, sizes = json.loads(line), self._sizes()
        replaced = set(_replaced_by(example, original, sizes.keys() - changed.keys()))
        replaced.update(self._files_of(replaces) if replaces else ())
        for path, other in changed.items():
            sizes[path] = len(_line_of(other))
            if other["prompt"] == example["prompt"] and _replaces(example, original, other):
                replaced.add(path)
        others = [size for path, size in sizes.items() if path not in replaced]
        if len(others) >= SAVED_EXAMPLES_MAX or sum(others) + len(line) > SAVED_EXAMPLES_BYTES_MAX:
            raise UsageError(
                f"up to {SAVED_EXAMPLES_MAX:,} examples and "
                f"{format_size(SAVED_EXAMPLES_BYTES_MAX)} can be saved: delete some"
            )
        with file_errors(f"the example cannot be saved in {self.folder}"):
            for folder in (self.folder.parent, self.folder):
                folder.mkdir(mode=0o700, exist_ok=True)
            # They keep their dates, since the newest of several replies wins.
            written = {
                self._write(other, path.stat().st_mtime)
                for path, other in changed.items()
                if path not in replaced
            }
            written.add(self._write(example, saved_at.timestamp() if saved_at else None))
            for path in (replaced | changed.keys()) - written:
                path.unlink(missing_ok=True)
        return example_id(example)

    def _revised(self, revisions: Sequence[Revision]) -> dict[Path, Example]:
        """The examples that these revisions change, as they will be."""
        changed = {}
        for path, example in self._by_file().items() if revisions else ():
            prompt = revised(example["prompt"], _taught_reply(example), revisions)
            if prompt != example["prompt"]:
                changed[path] = _parse(path, _line_of(example | {"prompt": prompt}))
        return changed

    def _write(self, example: Example, saved_at_s: float | None) -> Path:
        file = self.folder / f"{example_id(example)}.jsonl"
        write_whole(file, _line_of(example))
        if saved_at_s is not None:
            os.utime(file, (saved_at_s, saved_at_s))
        return file

    def read(self) -> dict[str, Example]:
        """Returns the examples by id, oldest first. Raises UsageError if a file is damaged."""
        return {example_id(example): example for example in self._by_file().values()}

    def dates(self) -> dict[str, datetime]:
        """When each example was saved, by id."""
        with file_errors(f"{self.folder} cannot be read"):
            return {
                example_id(example): datetime.fromtimestamp(path.stat().st_mtime, UTC)
                for path, example in self._by_file().items()
            }

    def delete(self, name: str) -> None:
        """Deletes the example with this id, if it still exists."""
        for path in self._files_of(name):
            with file_errors(f"{path} cannot be deleted"):
                path.unlink(missing_ok=True)

    def withdraw(self, texts: ExampleTexts) -> tuple[int, int]:
        """Deletes the examples with these texts, and takes them out of the others' earlier turns.

        Returns how many were deleted, and how many were shortened.
        """
        deleted = shortened = 0
        for path, example in self._by_file().items():
            if (rest := _without(example, texts)) == example:
                continue
            with file_errors(f"{path} cannot be changed"), suppress(FileNotFoundError):
                if rest is not None:
                    self._write(rest, path.stat().st_mtime)
                path.unlink()
            deleted, shortened = deleted + (rest is None), shortened + (rest is not None)
        return deleted, shortened

    def _files_of(self, name: str) -> list[Path]:
        # A file that the user has edited by hand no longer has its id as its name.
        return [path for path, example in self._by_file().items() if example_id(example) == name]

    def _by_file(self) -> dict[Path, Example]:
        contents = ((path, read_whole(path, SAVED_EXAMPLE_BYTES_MAX)) for path in self._sizes())
        return {path: _parse(path, data) for path, data in contents if data is not None}

    def _sizes(self) -> dict[Path, int]:
        """The size of each example's file, oldest first."""
        found = []
        with file_errors(f"{self.folder} cannot be read"):
            for path in self.folder.glob("*.jsonl"):
                if is_example_file(path):
                    with suppress(FileNotFoundError):  # another process has just deleted it
                        status = path.stat()
                        found.append((status.st_mtime_ns, path, status.st_size))
        return {path: size for _, path, size in sorted(found)}


def _without(example: Example, texts: ExampleTexts) -> Example | None:
    """An example without the earlier turns that are among the texts; None if its last ones are."""
    found = {at for each in texts_of(json.dumps(example)) for at in texts.turns_in(each)}
    if not found:
        return example
    prompt = example["prompt"]
    turns = [at for at, turn in enumerate(prompt) if turn["role"] != "system"]
    if max(found) >= len(turns) - 1:
        return None
    gone = {turns[at] for at in found}
    return example | {"prompt": [turn for at, turn in enumerate(prompt) if at not in gone]}


def _replaced_by(example: Example, original: str | None, files: Iterable[Path]) -> Iterator[Path]:
    same_kind = _id_prefix(example, example["prompt"])
    same_prompt = tuple(_id_prefix(keys, example["prompt"]) for keys in _KINDS)
    for path in files:
        if path.name.startswith(same_kind):
            yield path
        elif path.name.startswith(same_prompt):
            data = read_whole(path, SAVED_EXAMPLE_BYTES_MAX)
            if data is not None and _replaces(example, original, _parse(path, data)):
                yield path


def _parse(path: Path, data: bytes) -> Example:
    """Rebuilds an example from its file, so that it has nothing that a review would not show."""
    try:
        given = json.loads(data)
        keys = ("chosen", "rejected") if "chosen" in given else ("completion",)
        return new_example(given["prompt"], *(given[key][0]["content"] for key in keys))
    except (ValueError, LookupError, TypeError, AttributeError, RecursionError, UsageError):
        raise UsageError(f"{path} is damaged: repair or delete that file") from None
