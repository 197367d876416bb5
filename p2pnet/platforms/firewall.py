"""Advice on the system's firewall."""

from __future__ import annotations

from p2pnet.platforms import system


def firewall_advice() -> str:
    """A sentence without its full stop, for whoever must be reachable; "" except on Windows.

    Cancelling the prompt, or answering it as a standard user, creates block rules, which override
    allowed ports (Microsoft, "Windows Firewall rules").
    """
    if system.NAME != "Windows":
        return ""
    return (
        "Windows Firewall keeps other machines out unless an administrator allowed Python when it "
        "asked: if none did, run `wf.msc` as one, and set Python's inbound rules to allow"
    )
