"""Loads a replica's certificate at startup, and reloads the certificate, the operators and `accept_plain` while it runs.

The certificate files are checked every 10 s and on SIGHUP. If the new files are unusable, the previous certificate
stays in use.

If a change needs a restart, such as adding `tls` to a plaintext replica, the log says so. SIGHUP stops only a plaintext
replica that runs in a terminal, which exits when that terminal is closed.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Final

from synod.certs import CertError
from synod.runtime.resolver import in_thread

from ._config import DIGEST, Config
from ._security import Security, contents
lazy from ._host import Host

logger = logging.getLogger("synod.server")

LOOK_S: Final = 10.0

HALF_COPIED_S: Final = 60.0
"""Files that cannot be used are reported only after this time: they may be half copied."""

SETTLED_S: Final = 3.0
"""At the start, files that cannot be used are read again if they changed within this time."""

RETRY_S: Final = 0.1


async def first_certificate(config: Config) -> Security:
    """Load the certificate that a replica starts with, and wait for the rest of files that are being copied.

    Raises:
        CertError: the files cannot be used; the text says why.
    """
    assert config.tls is not None
    paths = (config.tls.ca, config.tls.cert, config.tls.key)

    def are_settled() -> bool:
        # The difference is negative if the clock has been set back: those files are not being copied.
        return abs(time.time() - max(map(_changed_at, paths))) > SETTLED_S

    while True:
        were_settled = are_settled()  # this process may stand still after it has read them
        try:
            return Security(config)
        except CertError:
            if were_settled and are_settled():
                raise
        await asyncio.sleep(RETRY_S)


def _changed_at(path: Path) -> float:
    """The time at which a file, or else its directory, last changed; 0 if neither exists."""
    for place in (path, path.parent):
        with contextlib.suppress(OSError):
            return place.stat().st_ctime
    return 0.0


class Renewal:
    """Reloads the certificate when its files change, and the config on SIGHUP.

    Args:
        security: the certificate in use; None in plain text.
        again: reads the config again; None if it has no file.
    """

    def __init__(self, host: Host, security: Security | None, again: Callable[[], Config] | None) -> None:
        self._host = host
        self._security = security
        self._again = again
        self._asked = asyncio.Event()
        self._failed_at: float | None = None

    def ask(self) -> None:
        """Check the files and the config immediately, and log the result."""
        self._asked.set()

    async def run(self) -> None:
        """Check the files regularly while the replica runs."""
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(None if self._security is None else LOOK_S):
                    await self._asked.wait()
            asked = self._asked.is_set()
            self._asked.clear()
            if asked and self._again is not None:
                await self._read_config(self._again)
            await self.look(asked=asked)

    async def look(self, *, asked: bool = False) -> None:
        """Use the files if they have changed and are valid. `asked`: log the result even if nothing has changed."""
        security = self._security
        if security is None:
            return
        files = security.files
        found = await in_thread(lambda: contents(files))
        if found == security.contents:
            self._failed_at, security.unusable = None, ""
            if asked:
                logger.info("the certificate files are unchanged")
            return
        try:
            identity = await in_thread(lambda: security.load(files))
        except Exception as wrong:  # noqa: BLE001 -- a broken file may raise anything, and the next one may be valid
            now = self._host.now()
            self._failed_at = now if self._failed_at is None else self._failed_at
            if asked or (now - self._failed_at >= HALF_COPIED_S and str(wrong) != security.unusable):
                security.unusable = str(wrong)
                logger.error("could not load the new certificate; the previous certificate stays in use: %s", wrong)  # noqa: TRY400 -- the sentence says it all
            return
        self._failed_at, security.unusable = None, ""
        security.identity, security.contents = identity, found
        logger.info("a new certificate is in use, valid until %s", f"{identity.expires:%Y-%m-%d}")
        self._host.redial_bulk()

    async def _read_config(self, again: Callable[[], Config]) -> None:
        try:
            config = await in_thread(again)
        except Exception as wrong:  # noqa: BLE001 -- as above
            logger.error("could not reload the config; the previous config stays in use: %s", wrong)  # noqa: TRY400 -- as above
            return
        security, known = self._security, self._host.config
        starts_or_ends_tls = (security is None) != (config.tls is None)  # possible only with a restart
        taken = known
        if not starts_or_ends_tls:
            taken = replace(known, operators=config.operators, open_metrics=config.open_metrics)
        if taken != known:
            self._host.take_config(taken)
            logger.info("operators are now: %s", ", ".join(map(_without_hash, config.operators)) or "none")
        elif config == known and security is None:
            logger.info("the config is unchanged")
        if starts_or_ends_tls or config != replace(taken, tls=config.tls, accept_plain=config.accept_plain):
            logger.warning("the other config changes need a restart to take effect")
        if security is None or config.tls is None:
            return
        if config.tls != security.files:
            security.files, security.contents = config.tls, ()
        if security.plain != frozenset(config.accept_plain):
            security.plain = frozenset(config.accept_plain)
            logger.info("plaintext is now accepted from: %s", " and ".join(config.accept_plain) or "nothing")
            self._host.close_plain()


def _without_hash(operator: str) -> str:
    """An operator for the log: a hash can be used to guess the password."""
    return "digest:super" if operator.startswith(DIGEST) else operator
