"""Runs your own code in the simulator: processes that use the cell's client while faults are injected.

    def scenario(world: Simulation) -> None:
        for name in ("a", "b", "c"):
            world.process(worker, world.hosts, store, name=name)
        world.at_end(store.must_be_right)

    check(scenario, seeds=range(100))

`worker` is an ordinary coroutine function: it calls `synod.connect(hosts)`, takes locks, joins elections and sets watches.
While it runs, its process and the replicas are paused, partitioned and killed, as the seed decides.
Then all faults heal, every process
must finish, and the checks are called.

Start with `Simulation.process`, then `run`.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Coroutine, Iterable
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from synod.base import MILLISECOND, SECOND, Micros, SynodError

from ._app_threads import sleep
from ._loop import SimulatedLoop
from ._outcome import Outcome, Violation
from ._plan import Plan

if TYPE_CHECKING:
    import asyncio

    from ._world import World

PROCESS_FIRST: Final = 1_001
"""The number of the first process; lower numbers are the world's own clients."""

RESTART_AFTER: Final = 300 * MILLISECOND

Main = Callable[..., Coroutine[Any, Any, object]]


class Process:
    """A simulated process that runs one coroutine. Create it with `Simulation.process`.

    If it is killed, or raises one of synod's errors (its lock was lost, the cell was unavailable), it restarts after a moment, as it
    would under a supervisor. Any other exception is a violation.
    """

    def __init__(self, world: World, id_: int, name: str, main: Main, args: tuple[Any, ...], *, waited: bool) -> None:
        self.id = id_
        self.name = name
        self.life = 0
        self.paused_until: Micros = 0
        self.isolated_until: Micros = 0
        self.wall_offset_ms = 0
        self.finished = False
        self.waited = waited
        self._world = world
        self._main = main
        self._args = args
        self._rng = random.Random(world.rng.getrandbits(64))
        self._loops: list[SimulatedLoop] = []

    @property
    def alive(self) -> bool:
        """Whether it runs now, paused or not."""
        return bool(self._loops) and not self._loops[-1].is_closed()

    def start(self) -> None:
        """Start the process."""
        if self.alive or self.finished:
            return
        self.life += 1
        rng = random.Random(self._rng.getrandbits(64))
        loop = SimulatedLoop(self._world, self, rng)  # type: ignore[abstract]
        self._loops.append(loop)
        loop.call_soon(self._begin, loop)

    def _begin(self, loop: SimulatedLoop) -> None:
        task = loop.create_task(self._main(*self._args))
        task.add_done_callback(self._ended)

    def _ended(self, task: asyncio.Task[Any]) -> None:
        error = None if task.cancelled() else task.exception()
        if error is None and not task.cancelled():
            self.finished = True
            self._end_life()
        elif error is None or isinstance(error, SynodError):
            self._world.count("process failed")
            self.kill()
        elif isinstance(error, Violation):
            self._world.report(str(error))
        else:
            self._world.report(f"process {self.name} ended with {type(error).__name__}: {error}")

    def _end_life(self) -> None:
        self.life += 1
        self._loops[-1].die()

    def turn(self) -> None:
        """Run one turn of its event loop."""
        self._loops[-1].turn()

    def kill(self) -> None:
        """Kill the process wherever it is; it restarts after a moment."""
        if self.alive:
            self._end_life()
            self._world.after(self._rng.randrange(RESTART_AFTER // 3, RESTART_AFTER * 3), "process", self.id)

    def pause(self, seconds: float) -> None:
        """Pause it for this time, as a garbage collection or a suspended machine does."""
        self.paused_until = max(self.paused_until, self._world.now + round(seconds * SECOND))

    def cut(self, seconds: float) -> None:
        """Partition the process from all replicas for this time."""
        for machine in self._world.machines:
            self._world.links.cut(self.id, machine, round(seconds * SECOND))

    def isolate(self, seconds: float) -> None:
        """Partition the process from all other simulated processes for this time. It still reaches the replicas: see `cut`."""
        self.isolated_until = max(self.isolated_until, self._world.now + round(seconds * SECOND))

    def set_wall_clock(self, seconds: float) -> None:
        """Set its wall clock to this number of seconds ahead of the world's time, as an administrator or NTP may do."""
        self.wall_offset_ms = round(seconds * 1_000)

    def bury(self) -> None:
        """Close its coroutines, after the end of the run."""
        for loop in self._loops:
            loop.bury()


class Simulation:
    """One simulation run, as your scenario sees it."""

    def __init__(self, world: World) -> None:
        self._world = world
        self.seed = world.seed
        self.rng = world.stream("scenario")
        """Chance for your own code; never use another, or the same seed is another run."""
        self.hosts = ",".join(f"replica-{id_}:2181" for id_ in world.machines)
        """For `synod.connect`."""

    @property
    def now(self) -> float:
        """Seconds since the world began."""
        return self._world.now / SECOND

    def process(self, main: Main, *args: object, name: str = "", forever: bool = False) -> Process:
        """Run a coroutine function in a process of its own.

        Args:
            main: called with `args`, at the start and after every restart.
            args: handed over by reference: what they hold is outside of the process, like a store on another machine.
            name: for messages.
            forever: it never finishes, and the end of the run does not wait for it.
        """
        id_ = PROCESS_FIRST + len(self._world.processes)
        process = Process(self._world, id_, name or f"{main.__name__}-{id_}", main, args, waited=not forever)
        self._world.processes[id_] = process
        process.start()
        return process

    def sleep(self, seconds: float) -> None:
        """Let simulated time pass in a function that runs in `asyncio.to_thread`, in place of `time.sleep`.

        Args:
            seconds: how long the thread is busy. The event loop and the other processes run in the meantime.

        Raises:
            UserError: the caller is not a thread of a simulated process.
        """
        sleep(seconds)

    def at_end(self, check: Callable[[], None]) -> None:
        """Register a check to call at the end of the run. The check raises if something is wrong."""
        self._world.checks.append(check)

    def violated(self, text: str) -> None:
        """Report a violation.

        Raises:
            Violation: always; the run ends here.
        """
        self._world.report(text)
        raise Violation(text)


Scenario = Callable[[Simulation], None]


class Found(AssertionError):
    """Raised by `check` for a seed with which the scenario fails."""

    def __init__(self, outcome: Outcome) -> None:
        self.outcome = outcome
        super().__init__(
            f"seed {outcome.seed}: {outcome.violation}; synod.sim.run with this seed does the same again "
            f"(trace {outcome.trace})"
        )

    def __reduce__(self) -> tuple[object, ...]:
        """Let pickle and copy restore it from its outcome."""
        return type(self), (self.outcome,), self.__dict__


def run(
    scenario: Scenario, *, seed: int, plan: Plan | None = None, seconds: float = 15.0, patience: float = 60.0
) -> Outcome:
    """Run a scenario once: first with faults, then on a healed cell until its processes finish.

    Args:
        scenario: creates the processes and registers the checks.
        seed: the same seed gives the same run, in every process and on every machine.
        plan: the faults; drawn from the seed if None.
        seconds: how long faults are injected, in simulated time.
        patience: after the faults have healed, all processes must finish within this many simulated seconds.
    """
    from ._world import World, run_world

    if plan is None:  # a scenario expects an empty cell
        plan = replace(Plan.draw(random.Random(f"{seed}/plan")), restores=False)
    world = World(seed, replace(plan, clients=0))
    world.patience = round(patience * SECOND)
    world.scenario = lambda: scenario(Simulation(world))
    return run_world(world, round(seconds * SECOND))


def check(
    scenario: Scenario,
    *,
    seeds: Iterable[int] = range(100),
    plan: Plan | None = None,
    seconds: float = 15.0,
    patience: float = 60.0,
) -> list[Outcome]:
    """Run a scenario with many seeds.

    Raises:
        Found: with the first seed for which it goes wrong.
    """
    outcomes = []
    for seed in seeds:
        outcome = run(scenario, seed=seed, plan=plan, seconds=seconds, patience=patience)
        if outcome.violation is not None:
            raise Found(outcome)
        outcomes.append(outcome)
    return outcomes
