"""Warns about the dates of the certificates in use. They never stop the proxy, because certbot renews through it."""

import logging
import warnings
from datetime import datetime, timedelta
from pathlib import Path
from typing import Final, NamedTuple

lazy from cryptography import x509

_log: Final = logging.getLogger("synod.proxy")

NOTICE: Final = timedelta(days=14)
"""How early an expiry is announced, but at most a fifth of the lifetime. By then, an automatic renewal is overdue."""

REPEAT: Final = timedelta(hours=1)
"""Time after which an unchanged warning is logged again."""

_WARNINGS_MAX: Final = 3
"""For one chain, which may be a bundle of many certificates by mistake."""


class _Validity(NamedTuple):
    position: int
    """In the chain. The site's own certificate is 1."""
    begins: datetime
    ends: datetime


class ExpiryWatch:
    """Logs a problem with the dates of one chain as soon as it arises, and then every hour."""

    def __init__(self, chain: bytes, path: Path) -> None:
        self._path = path
        self._validities = _validities(chain)
        self._logged: list[str] = []
        self._logged_at: datetime | None = None

    def check(self, now: datetime) -> None:
        """Log the warnings that are due. This is cheap enough for every step of the proxy."""
        texts = [text for validity in self._validities if (text := self._warning(validity, now))][:_WARNINGS_MAX]
        if texts == self._logged and self._logged_at is not None and abs(now - self._logged_at) < REPEAT:
            return
        self._logged, self._logged_at = texts, now
        for text in texts:
            _log.warning("%s", text)

    def _warning(self, validity: _Validity, now: datetime) -> str | None:
        if validity.position == 1:
            subject, cure = "the certificate in use", f"Renew {self._path}"
        else:
            subject, cure = f"certificate {validity.position} of the chain in use", f"Update the chain in {self._path}"
        if now > validity.ends:
            return f"{subject} expired on {_text_of(validity.ends)}. {cure}, and send SIGHUP."
        if now < validity.begins:
            return (
                f"{subject} is not valid before {_text_of(validity.begins)}. Check this machine's clock, or put a valid "
                f"certificate in {self._path} and send SIGHUP."
            )
        if validity.ends - now <= min(NOTICE, (validity.ends - validity.begins) / 5):
            return f"{subject} expires on {_text_of(validity.ends)}. {cure}, and send SIGHUP."
        return None


def _validities(chain: bytes) -> list[_Validity]:
    with warnings.catch_warnings(action="ignore"):  # about the oddities of old root certificates
        found = enumerate(x509.load_pem_x509_certificates(chain), 1)
        return [_Validity(position, one.not_valid_before_utc, one.not_valid_after_utc) for position, one in found]


def _text_of(time: datetime) -> str:
    return f"{time:%Y-%m-%d at %H:%M} UTC"
