"""A hivemind Server with experts of one class.

    hivemind_server.py CLASS WIDTH HANDLERS OPTIMIZER LR UID...

CLASS is one of hivemind's, or `linear`. NAT probing and relays are off, since it runs on loopback.
"""

from __future__ import annotations

import sys
from functools import partial

import control
import torch
from hivemind.moe.server import Server
from hivemind.moe.server.layers import register_expert_class


@register_expert_class("linear", lambda batch_size, hidden: torch.empty(batch_size, hidden))
class Linear(torch.nn.Linear):
    """A square linear layer."""

    def __init__(self, hidden: int) -> None:
        super().__init__(hidden, hidden)


def main(name: str, width: str, handlers: str, optimizer: str, lr: str, *uids: str) -> None:
    """Serves until stdin closes."""
    torch.set_num_threads(1)  # like a p2pnet node
    server = Server.create(
        expert_uids=list(uids),
        expert_cls=name,
        hidden_dim=int(width),
        num_handlers=int(handlers),
        optim_cls=partial(getattr(torch.optim, optimizer), lr=float(lr)),
        device="cpu",
        start=True,
        host_maddrs=["/ip4/127.0.0.1/tcp/0"],
        auto_nat=False,
        nat_port_map=False,
        use_relay=False,
    )
    try:
        control.write_reply(addrs=[str(addr) for addr in server.dht.get_visible_maddrs()])
        while control.listen():
            control.write_reply()
    finally:
        server.shutdown()


if __name__ == "__main__":
    main(*sys.argv[1:])
