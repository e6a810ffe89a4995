"""Distinguishes a membership change from a batch of commands. Compiled, because it runs for the value of every log slot."""

from typing import Final

CHANGE_MARK: Final = 0xFE
"""First byte of a change of the members. No batch begins with it: there the first byte is the version of the layout."""


def is_change(value: bytes | bytearray | memoryview) -> bool:
    """Whether a slot's value changes the members."""
    return len(value) > 0 and value[0] == CHANGE_MARK
