"""Claims of several simulated processes with all faults, and with checks of what a claim promises.

`cd tests; python -m client.locks.claims_world 0 500` runs seeds by hand and prints those that fail.
"""

import asyncio
import random
import sys
from collections import defaultdict

from _seeds import run_by_hand
from client.recipes.recipes_world import Limits, Story
from client.recipes.recipes_world import run_story as run_named
from synod.client import Cell, Claim
from synod.sim import Outcome, Simulation


class Claims(Story):
    """Each tick has one run that was begun, or several, one after the other, if interrupted runs begin again."""

    rounds = 5

    def __init__(self, world: Simulation, limits: Limits) -> None:
        super().__init__(world, limits)
        self.again = world.seed % 2 == 1
        self.begun: dict[float, list[Claim]] = defaultdict(list)
        self.finished: set[float] = set()
        self.token = 0
        self.due = 1

    async def step(self, cell: Cell, number: int, rng: random.Random) -> bool:
        due = self.due
        run = await self.disturbed(cell, rng, cell.claim("/jobs/a", due=due, again=self.again, by=str(number)))
        if run is None:
            self.due = max(self.due, due + rng.choice((0, 0, 1)))
            return True
        session = run._lease.session_id
        if not run.is_valid or session in self.ended:
            await self.disturbed(cell, rng, run.release())
            return False
        tick = run.due.timestamp()
        runs = self.begun[tick]
        self.must(tick not in self.finished, f"tick {tick} begins after it was finished")
        self.must(self.again or not runs, f"tick {tick} was begun twice")
        self.must(len(runs) < 3, f"tick {tick} was begun {len(runs) + 1} times")
        self.must(run.fencing_token > self.token, f"token {run.fencing_token} after {self.token}")
        self.token = run.fencing_token
        valid = [
            other
            for others in self.begun.values()
            for other in others
            if other.is_valid and other._lease.session_id not in self.ended
        ]
        self.must(not valid, f"{len(valid) + 1} run at a time")
        runs.append(run)
        await asyncio.sleep(rng.choice((0, 0.01, 0.3)))
        if run.is_valid and rng.random() < 0.7:
            ending = asyncio.ensure_future(run.end())
            await self.disturbed(cell, rng, asyncio.shield(ending))
            await ending
            if session not in self.ended:
                self.finished.add(tick)
        else:
            await self.disturbed(cell, rng, run.end("interrupted"))
        return True

    async def is_free(self, cell: Cell) -> bool:
        await cell.sync("/jobs/a")
        return await cell.exists("/jobs/a/run") is None

    async def audit(self, cell: Cell) -> None:
        """Wait until no run is left behind: the clients that made it stay connected."""
        while not await self.is_free(cell):  # noqa: ASYNC110 -- another process changes it
            await asyncio.sleep(0.3)


def run_story(seed: int) -> Outcome:
    """Run the story in one simulated world."""
    return run_named("claims", seed, Claims)


if __name__ == "__main__":
    sys.exit(run_by_hand(run_story))
