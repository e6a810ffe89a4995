"""`synod torment --tls` replaces the certificates of a running cell, and replicas accept each other all the time."""

import asyncio
import random
import ssl
from pathlib import Path

import pytest

from synod.certs import Identity, load
from synod.certs._handshake import greet
from synod.tools.torment import CLIENTS
from synod.tools.torment import _renewals as renewals_module
from synod.tools.torment._certificates import Certificates
from synod.tools.torment._renewals import Renewals

IDS = (1, 2, 3)
STEPS = 4
"""The steps to a new CA, and the first step to the following one."""


class Cell:
    """A fake of `Replicas` for renewals, whose replicas notice new certificates late."""

    def __init__(self, certificates: Certificates) -> None:
        self._certificates = certificates
        self._rng = random.Random(1)
        self.used: dict[int, tuple[bytes, Identity]] = {}
        for i in IDS:
            self.read(i)

    def read(self, i: int) -> None:
        """Load the files of a replica; all replicas must still accept each other."""
        self.used[i] = self._certificates.newest[i], load(self._certificates.files(i))
        for other in self.used.keys() - {i}:
            greet(self.used[i][1].client, self.used[other][1].peers)
            greet(self.used[other][1].client, self.used[i][1].peers)

    def running(self, i: int) -> bool:
        """Whether a replica runs. One of them is sometimes down, and reads its files at the next start."""
        if i == 3 and self._rng.random() < 0.5:
            self.used.pop(i, None)
            return False
        return True

    async def reload(self, i: int) -> None:
        self.read(i)

    async def certificate(self, i: int) -> bytes:
        if i not in self.used or self._rng.random() < 0.5:
            self.read(i)
        return self.used[i][0]


class History:
    """A fake history that ends the renewals after some steps."""

    def __init__(self) -> None:
        self.steps = 0
        self.renewals: Renewals | None = None

    def event(self, event: str, **_: object) -> None:
        assert event == "renewed"
        self.steps += 1
        if self.steps == STEPS:
            self.renewals.end()


async def test_each_step_to_a_new_ca_waits_for_all_running_replicas(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They must all use the certificates of the previous step."""
    monkeypatch.setattr(renewals_module, "PAUSE_S", (0, 0))
    monkeypatch.setattr(renewals_module, "LOOK_S", 0)
    certificates = Certificates(tmp_path, "5eed" * 8, {i: ["127.0.0.1"] for i in IDS})
    first = certificates.files(CLIENTS).ca.read_text()
    history = History()
    history.renewals = Renewals(Cell(certificates), certificates, history, 1)
    async with asyncio.timeout(60):
        await history.renewals.run()
    assert history.steps == STEPS
    believed = certificates.files(CLIENTS).ca.read_text()
    assert first not in believed
    assert len(ssl.create_default_context(cadata=believed).get_ca_certs()) == 2
