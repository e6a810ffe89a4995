"""The capacity planner: how many replicas a cell needs and where, and its latency, throughput, memory and availability.

Everything here is arithmetic on the user's `Requirements`. Start with `_planner`, which combines the parts: `_placement` computes
latencies, `_availability` the downtime from machine failures, and `_costs` the CPU and memory that a replica needs.
"""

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
