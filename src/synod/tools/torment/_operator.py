"""Changes the cell's membership during faults, as `synod member` does.

The operator knows which members the cell should have (`goal`) and which disks are lost. It fetches the current members from the
leader, takes the next step, and repeats. So it does not matter which of its requests got a response. Start with `_next`.

Each step starts only when the membership shows the previous step's result, so this fault loses at most one disk at a
time, and an interrupted change continues. A replica rejoins with an empty disk and a higher incarnation, and votes once
it has caught up.
"""

import asyncio
import time
from typing import Final

from synod.admin import MemberEntry

from ._replicas import Replicas

LOOK_S: Final = 0.1
FAREWELL_S: Final = 8.0
"""Longest time that a removed replica runs on until it ends by itself."""


class MemberChanger:
    """Makes one membership change at a time.

    Initially all of `replicas.ids` are voters, and the spare replica is not a member.
    """

    def __init__(self, replicas: Replicas) -> None:
        self.goal = set(replicas.ids)
        self.voters = set(replicas.ids)
        """The voters that a leader last reported."""
        self.lost: set[int] = set()
        self.gone: set[int] = set()
        """Replicas whose removal or replacement was requested and that have not joined again since; they may end at any time."""
        self._replicas = replicas
        # The incarnation for which each replica's directory was last formatted.
        self._formatted = dict.fromkeys(replicas.ids, 1)

    async def settle(self, seconds: float) -> bool:
        """Work until the members are those of `goal`, and all of them vote.

        Returns:
            Whether that was reached in time.
        """
        until = time.monotonic() + seconds
        while True:
            members = await self._replicas.members()
            if members is not None:
                self.voters = {i for i, member in members.items() if member["role"] == "voter"}
                step = self._next(members)
                if step is None:
                    return True
                await self._take(*step, members)
            if time.monotonic() > until:
                return False
            await asyncio.sleep(LOOK_S)

    def _next(self, members: dict[int, MemberEntry]) -> tuple[str, int] | None:
        """Return the next action and its replica; None if there is nothing to do. Removals come last."""
        for i in sorted(self.goal):
            member = members.get(i)
            if member is None:
                return "member-add", i
            if member["incarnation"] != self._formatted.get(i, 0):
                return "join", i
            if i in self.lost:
                return "member-replace", i
            if member["role"] == "learner":
                return "member-promote", i
        for i in sorted(members):
            if i not in self.goal:
                return "member-remove", i
        for i in self._replicas.ids:
            if i not in self.goal:
                return "farewell", i
        return None

    async def _take(self, step: str, i: int, members: dict[int, MemberEntry]) -> None:
        if step == "join":
            self._formatted[i] = members[i]["incarnation"]
            self.lost.discard(i)
            self.gone.discard(i)
            self._replicas.join(i, self._formatted[i], sorted(members))
        elif step == "farewell":
            await self._replicas.wait_ended(i, FAREWELL_S)
            self._replicas.leave(i)
        else:
            if step == "member-remove":
                self.gone.add(i)
                self._replicas.expect_end(i)
            elif step == "member-replace":
                self.gone.add(i)  # its old process may learn of that before this operator does
            await self._replicas.operate(step, i)
