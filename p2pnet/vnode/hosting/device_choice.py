"""Chooses between a node's GPU and its CPU, for one network or job.

A network runs on the faster device if it fits there, and otherwise on the other one. So a machine
with a small or a slow GPU can still host all that it could without it.
"""

from __future__ import annotations

from collections.abc import Sequence

from p2pnet.base.units import CPU, format_size
from p2pnet.errors import RefusedError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.memory import LONGEST, growth_bytes, ram_beside_gpu_bytes
from p2pnet.hops.refusals import NO_MEMORY
from p2pnet.vnode.hosting.reservations import Reservations, Use


def devices_with_room(
    devices: Sequence[str],
    memory: Reservations,
    use: Use,
    network_id: str,
    graph: CompiledGraph,
    vnodes: Sequence[str],
) -> list[str]:
    """Those of `devices` that can hold a network's reservation, in the same order.

    Those that lack room for its longest text or pack are left out, if another has it.

    Raises:
        RefusedError: there is none (code NO_MEMORY).
    """
    if not memory.device_limits:  # then having the reservation is enough
        return list(devices)
    usage = {device: memory.usage_if_placed(device, use, network_id) for device in devices}
    fitting = [device for device in devices if usage[device][device] <= memory.limit_on(device)]
    if ram_beside_gpu_bytes(graph, vnodes, infers=use is not Use.ROUNDS) > memory.limit_on(CPU):
        fitting = [device for device in fitting if device == CPU]
    if not fitting:
        raise RefusedError(
            f"this peer lacks the memory for {graph.name}: beside its GPU, it contributes only "
            f"{format_size(memory.limit_on(CPU))} of main memory",
            code=NO_MEMORY,
        )
    growth = 0 if use is Use.ROUNDS else growth_bytes(graph, vnodes, LONGEST)
    roomy = [each for each in fitting if usage[each][each] + growth <= memory.limit_on(each)]
    fitting = roomy or fitting
    if not memory.is_shared_with_gpu:
        return fitting
    # The main memory may have no room for a second copy of shared weights.
    within_limit = [each for each in fitting if sum(usage[each].values()) <= memory.limit_bytes]
    return within_limit or fitting
