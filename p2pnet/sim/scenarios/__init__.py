"""The scenarios of `p2pnet sim --scenario`. Each module defines one `SCENARIO`."""

from __future__ import annotations

import pkgutil
from dataclasses import replace
from importlib import import_module

from p2pnet.sim.scenario import Scenario

SCENARIOS: dict[str, Scenario] = {
    module.SCENARIO.name: module.SCENARIO
    for module in (
        import_module(f"{__name__}.{info.name}") for info in pkgutil.iter_modules(__path__)
    )
}


def find_scenario(name: str) -> Scenario | None:
    """Looks up a scenario by name or alias. Its reports use the given spelling."""
    found = (scenario for scenario in SCENARIOS.values() if name in (scenario.name, scenario.alias))
    return next((replace(scenario, name=name) for scenario in found if name), None)
