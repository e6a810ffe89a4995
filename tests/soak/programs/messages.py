"""The types of the soak test's operations: a dataclass one way, and a pydantic model the other way."""

from dataclasses import dataclass

from pydantic import BaseModel


@dataclass
class Job:
    data: bytes
    seconds: float
    saves: bool


class Echo(BaseModel):
    key: str
    data: bytes
