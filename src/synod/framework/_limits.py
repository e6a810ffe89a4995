"""Limits that both a service and its callers need. A service does not import the balancer."""

from typing import Final

ATTEMPTS_MAX: Final = 3
"""Maximum number of attempts that may have reached an instance [SRE book, chapter 22: three attempts]. Refused connections
do not count."""
