"""The capacity planner: how many replicas a cell needs and where, and its latency, throughput, memory and availability.

Everything here is arithmetic on the user's `Requirements`. Start with `_planner`, which combines the parts: `_placement` computes
latencies, `_availability` the downtime from machine failures, and `_costs` the CPU and memory that a replica needs.
"""

lazy from ._availability import Availability, availability
lazy from ._planner import Plan, Site, make_plan
lazy from ._requirements import ContendedLock, Requirements
lazy from ._text import as_text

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
