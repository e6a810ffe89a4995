"""Certificates that never expire, and clients that log in with the files of a sample."""

from stored.sample import FOREVER_S

DAYS = FOREVER_S // 86_400

_COMMAND = f"""
import datetime, runpy
from synod.certs import _bundle, _issue

assert _bundle._CA_DAYS and _issue._BACKDATED
_bundle._CA_DAYS, _issue._BACKDATED = {2 * DAYS}, datetime.timedelta(days=20 * 365)
runpy.run_module("synod", run_name="__main__")
"""


def issue_forever(sample, *words, **variables):
    """Run a release's command that issues certificates. No option sets the life of a CA, or the start of a certificate's."""
    sample.python("-c", _COMMAND, *words, "--days", DAYS, **variables)


def run_as(sample, login, *words, **options):
    """Run a command with nothing but a client config file."""
    return sample.synod(*words, "--timeout=60", SYNOD_CONFIG=str(login), **options)
