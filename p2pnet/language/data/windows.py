"""Encodes records for a network with `max_length` 0: as independent windows of its input's length.

Plain conversations, instructions and texts must keep exactly these samples, or the runs of such
networks could not be resumed or audited.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cached_property

from p2pnet.language.data.records import Conversation, Pair
from p2pnet.language.data.replies import Sample
from p2pnet.language.data.report import CHANGED, Remark
from p2pnet.language.data.whole_samples import EMPTY_QUESTION, RecordEncoder


class WindowEncoder(RecordEncoder):
    """Cuts what is too long, instead of dropping turns."""

    _makes_windows = True

    def text(self, text: str) -> list[int]:
        """Tokenizes a plain text, with an end token."""
        return self.tokenizer.encode(text) + (self._eos or self.tokenizer.encode("\n"))

    def _text(self, text: str) -> list[str]:
        return [text]

    def _pair(self, pair: Pair) -> list[Sample]:
        answer = self._continuation(pair.completion) + self._eos
        return self._windows([Sample().add(self.tokenizer.encode(pair.prompt), answer)])

    def _conversation(self, conversation: Conversation) -> list[Sample]:
        if conversation.has_empty_question:
            self._remarks[EMPTY_QUESTION] = None
        if conversation.is_instruction:
            return self._pair(conversation.as_pair(""))
        extras = {"tool_calls", "reasoning_content"}
        if conversation.tools or conversation.settings or any(
            extras & message.keys() for message in conversation.messages
        ):  # fmt: skip
            return self._windows(self._replies.samples(self._with_usable_replies(conversation)))
        conversation = self._with_usable_replies(conversation, greetings=True)
        return self._windows(list(self._plain(conversation)))

    def _windows(self, samples: list[Sample]) -> list[Sample]:
        """Cuts samples into windows, skipping those that are entirely masked."""
        found = []
        for sample in samples:
            if not self._fits(sample):
                self._remarks[self._cut] = None
            for begin in range(0, len(sample.tokens) - 1, self.length):
                window, part = Sample(), slice(begin, begin + self.length + 1)
                window.tokens, window.mask = sample.tokens[part], sample.mask[part]
                found += [window] if any(window.mask[1:]) else []
        return found

    @cached_property
    def _eos(self) -> list[int]:
        return sorted(self.tokenizer.ends)[:1]

    @cached_property
    def _cut(self) -> Remark:
        return Remark(
            CHANGED,
            f"the text is cut into windows of {self.length:,} tokens, so answers may be trained "
            "without their questions; for whole samples, train a network that has a max_length, "
            "such as a new adapter (--adapter r=8,name=NEW)",
        )

    def _plain(self, conversation: Conversation) -> Iterator[Sample]:
        """Encodes a conversation whose replies are only text, from the last reply to the first."""
        whole, (strips, eos) = Sample(), self._ending
        for place in reversed(conversation.trained):
            before = self.tokenizer.converse(conversation.messages[:place])
            text = conversation.messages[place]["content"]
            answer = self._continuation(text.strip() if strips else text) + eos
            begin, end = len(before), len(before) + len(answer)
            if whole.tokens[:end] == before + answer:  # a prefix of the longer sequence
                whole.mask[begin:end] = [True] * len(answer)
                continue
            if whole.tokens:  # the template renders earlier replies differently
                yield whole
            whole = Sample().add(before, answer)
        yield whole

    def _continuation(self, text: str) -> list[int]:
        """Tokenizes a text that continues another."""
        first, tokens = self.tokenizer.encode("\n"), self.tokenizer.encode(f"\n{text}")
        if tokens[: len(first)] == first:
            return tokens[len(first) :]
        return self.tokenizer.encode(text)

    @cached_property
    def _ending(self) -> tuple[bool, list[int]]:
        """Whether the template strips whitespace from replies, and the token that ends them."""
        question = [{"role": "user", "content": "question"}]
        conversation = [*question, {"role": "assistant", "content": " answer "}, *question]
        before, whole = (self.tokenizer.converse(messages) for messages in (question, conversation))
        rest, plain = whole[len(before) :], self._continuation(" answer ")
        strips = rest[: len(plain)] != plain
        behind = rest[len(self._continuation("answer") if strips else plain) :]
        return strips, [token for token in behind if token in self.tokenizer.ends][:1] or self._eos
