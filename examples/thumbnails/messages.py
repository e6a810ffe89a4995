"""The types that the front end and the workers send to each other."""

from dataclasses import dataclass


@dataclass
class Upload:
    """The value of the operation `shrink`."""

    picture: bytes


@dataclass
class Stored:
    """The result of `shrink`."""

    size_bytes: int


@dataclass
class Placeholder:
    """The result of `placeholder`: the box that a page shows while the thumbnail loads."""

    width: int
    height: int
    color: str
