"""Splits a stream's bytes into messages, as `StreamReader` does."""

from p2pnet.net.varint import take_frame


class Unframer:
    """Buffers bytes until they complete a message of at most `message_bytes_max`."""

    def __init__(self, message_bytes_max: int) -> None:
        self._max = message_bytes_max
        self._buffer = bytearray()

    def feed(self, data: bytes) -> list[bytes]:
        """The messages that `data` completes; raises like `take_frame`."""
        self._buffer += data
        return list(iter(lambda: take_frame(self._buffer, self._max), None))
