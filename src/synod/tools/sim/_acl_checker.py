"""Checks that access control lists (ACLs) were enforced: each request was allowed or denied as the ACL required.

Clients change the ACL of one znode. The znode's `aversion` numbers the ACLs, and every response carries a zxid. So the ACL in
force at each response is known: exactly, or up to the changes whose outcome is unknown. Start with `admitted`.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Final, Literal

from synod.wire import PERM_ADMIN, PERM_ALL, PERM_READ, PERM_WRITE


@dataclass(frozen=True, slots=True)
class Rule:
    """An ACL: its owner may do everything, and all other clients what `others` allows. Owner 0 means no client."""

    owner: int
    others: int

    def permits(self, client: int, perm: int, *, identified: bool) -> bool:
        """Whether a client may do this; `identified` says whether it has authenticated."""
        return bool(self.others & perm) or (identified and client == self.owner)


OPEN: Final = Rule(0, PERM_ALL)

type Kind = Literal["read", "write", "change", "event"]
type AccessOutcome = Literal["done", "no auth", "bad version", "unknown"]

_PERMS: Final[dict[Kind, int]] = {"read": PERM_READ, "event": PERM_READ, "write": PERM_WRITE, "change": PERM_ADMIN}


@dataclass(frozen=True, slots=True)
class Access:
    """One request for the znode, and its outcome.

    Args:
        identified: whether the client's connection had authenticated.
        kind: a `change` sets the ACL; an `event` is a watch notification.
        outcome: `unknown` matters only for changes.
        zxid: the position of the response in the cell's order, as in `Transaction`.
        aversion: the ACL version in the response; -1 if it has none.
        expected: the ACL version that a change requires.
        rule: the ACL that a change sets, or that a read of the ACL returned.
    """

    client: int
    identified: bool
    kind: Kind
    outcome: AccessOutcome
    zxid: int
    aversion: int = -1
    expected: int = -1
    rule: Rule | None = None


def admitted(accesses: Sequence[Access], initial: Rule = OPEN) -> str | None:
    """Whether each was let in or refused by the list in force where its answer stands; else what is wrong."""
    checker = _Checker(accesses, initial)
    return checker.ordered() or checker.shown() or checker.decided()


class _Checker:
    """Reconstructs the sequence of ACL versions from the responses, and checks each request against it."""

    def __init__(self, accesses: Sequence[Access], initial: Rule) -> None:
        self._accesses = accesses
        self._known: dict[int, Rule] = {0: initial}
        self._maybe: dict[int, list[Rule]] = {}
        for a in accesses:
            if a.kind == "change" and a.rule is not None:
                if a.outcome == "done":
                    self._known[a.aversion] = a.rule
                elif a.outcome == "unknown":
                    self._maybe.setdefault(a.expected + 1, []).append(a.rule)
        # In force from each zxid on; and of a change, that it was not so before.
        evidence = {(a.zxid, a.aversion, a.kind == "change") for a in accesses if a.aversion >= 0 and a.zxid}
        self._evidence = sorted(evidence)
        self._places = [zxid for zxid, _, _ in self._evidence]

    def ordered(self) -> str | None:
        """The lists are numbered in the order in which they came."""
        for (zxid, version, _), (later, following, changed) in pairwise(self._evidence):
            if following < version or (changed and following == version and later > zxid):
                return f"the list has version {version} at zxid {zxid}, and version {following} at {later}"
        return None

    def shown(self) -> str | None:
        """A list that was shown is the one that was set."""
        for a in self._accesses:
            if a.kind == "read" and a.rule is not None:
                rules = self._rules(a.aversion)
                if a.rule not in rules:
                    return f"{_told(a)} and was shown {a.rule} as version {a.aversion}, which is one of {rules}"
                self._known[a.aversion] = a.rule
        return None

    def _rules(self, version: int) -> list[Rule]:
        """The lists that can have this version."""
        known = self._known.get(version)
        return [known] if known is not None else self._maybe.get(version, [])

    def _range(self, zxid: int) -> range:
        """The versions that can have been in force at a zxid."""
        before = bisect_right(self._places, zxid)
        lowest = self._evidence[before - 1][1] if before else 0
        at = bisect_left(self._places, zxid)
        if at == len(self._evidence):
            return range(lowest, max(lowest, *self._known, *self._maybe) + 1)
        place, version, changed = self._evidence[at]
        return range(lowest, version if changed and place > zxid else version + 1)

    def decided(self) -> str | None:
        """Every access was decided as the list says."""
        for a in self._accesses:
            if a.outcome == "unknown":
                continue
            if a.outcome == "done" and a.aversion >= 0:
                versions = range(a.aversion, a.aversion + 1)
                if a.kind == "change":
                    versions = range(a.aversion - 1, a.aversion)  # the list before it decides
            else:
                versions = self._range(a.zxid)
            if not self._possible(a, versions):
                lists = [rule for version in versions for rule in self._rules(version)]
                return f"{_told(a)}, under {lists}"
        return None

    def _possible(self, a: Access, versions: range) -> bool:
        for version in versions:
            for rule in self._rules(version):
                may = rule.permits(a.client, _PERMS[a.kind], identified=a.identified)
                if a.outcome == "bad version":
                    may = may and version != a.expected
                if may == (a.outcome != "no auth"):
                    return True
        return False


def _told(a: Access) -> str:
    """A request in words."""
    who = f"client {a.client}, {'identified' if a.identified else 'not logged in'},"
    what = {"event": "was told of a change of the znode", "change": "asked for another list"}.get(
        a.kind, f"asked to {a.kind}"
    )
    how = {"done": "and got it", "no auth": "and was refused", "bad version": "and was told of another version"}
    return f"{who} {what} {how.get(a.outcome, '')} at zxid {a.zxid}"
