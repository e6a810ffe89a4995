"""The measured costs of a replica. `make figures-render` generates this module from bench/results: do not edit it."""

from typing import Final

RELEASE: Final = "0.12.0"
PROCESSOR: Final = "Intel(R) Xeon(R) Processor @ 2.00GHz"
"""What was measured, and where."""

SLOT_US: Final = 520.0
WRITE_US: Final = 41.0
READ_US: Final = 60.0
"""CPU time of the leader for a slot, for a write, and for a read by one of its own clients."""

BYTE_US: Final = 0.016
MEASURED_VALUE_BYTES: Final = 100
"""CPU time of the leader for each byte of a written value beyond the size with which `WRITE_US` was measured."""

PURE_PYTHON_FACTOR: Final = 1.8
"""CPU time of a write in pure Python, relative to the compiled build."""

OWN_MS: Final = 0.96
"""Latency of a lone write without TLS and without network delay."""

EMPTY_BYTES: Final = 63 << 20
ZNODE_BYTES: Final = 430
RECORD_BYTES: Final = 850
SESSION_BYTES: Final = 2400
"""Memory of an empty replica, for each znode and each record of a service besides the value, and for a session without TLS."""
