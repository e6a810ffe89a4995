"""How large a cell should be, and what it will do: replicas, places, latency, throughput, memory, availability.

Pure arithmetic on the user's figures. Read `_planner` first: it puts the parts together. `_distance` has the times of reads
and writes, `_availability` what failures cost, `_costs` the measured costs of this implementation.
"""

from __future__ import annotations

from ._availability import Availability, availability
from ._planner import Plan, Site, make_plan
from ._requirements import ContendedLock, Requirements
from ._text import as_text

__all__ = [
    "Availability",
    "ContendedLock",
    "Plan",
    "Requirements",
    "Site",
    "as_text",
    "availability",
    "make_plan",
]
