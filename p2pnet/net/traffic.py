"""Counts the bytes that this process exchanges with peers, without TCP/IP's headers.

Each kind is counted on one thread only, so the counters need no lock.
"""

from __future__ import annotations

from dataclasses import dataclass

# gRPC hides its sockets, so what HTTP/2 and TLS add is an estimate, in each direction.
GRPC_MESSAGE_BYTES = 100
GRPC_CONNECTION_BYTES = 1200


@dataclass(slots=True)
class ByteCounter:
    """The bytes of one kind of traffic since the start of the process."""

    sent: int = 0
    received: int = 0

    def both_ways(self, size_bytes: int) -> None:
        """Counts bytes that were both received and sent."""
        self.sent += size_bytes
        self.received += size_bytes

    def message_sent(self, message: bytes) -> None:
        """Counts an outgoing gRPC message."""
        self.sent += len(message) + GRPC_MESSAGE_BYTES

    def message_received(self, message: bytes) -> None:
        """Counts an incoming gRPC message."""
        self.received += len(message) + GRPC_MESSAGE_BYTES


LIBP2P = ByteCounter()  # membership, the DHT and NAT traversal
GRPC = ByteCounter()  # calls, tensors, weights and data
RELAYED = ByteCounter()  # for other peers
BY_KIND = {"libp2p": LIBP2P, "grpc": GRPC, "relayed": RELAYED}


def totals() -> tuple[int, int]:
    """The bytes of all kinds that were sent, and those that were received."""
    counters = BY_KIND.values()
    return sum(each.sent for each in counters), sum(each.received for each in counters)
