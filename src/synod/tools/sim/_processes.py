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

import random
from collections.abc import Callable, Coroutine, Iterable
from dataclasses import replace
from typing import Any, Final
lazy import asyncio

from synod.base import MILLISECOND, SECOND, Micros, SynodError

from ._app_threads import sleep
from ._loop import SimulatedLoop
from ._outcome import Outcome, Violation
from ._plan import Plan
lazy from ._world import World, run_world

PROCESS_FIRST: Final = 1_001
"""The number of the first process; lower numbers are the world's own clients."""

RESTART_AFTER: Final = 300 * MILLISECOND

type Main = Callable[..., Coroutine[Any, Any, object]]


class Process:
    """A simulated process that runs one coroutine function. `Simulation.process` creates it.

    If the process is killed, or raises one of synod's errors such as `LockLost`, it restarts after a moment, as it
    would under a supervisor. Any other exception fails the run. Use the methods to inject a fault at a moment that you
    choose.

    Example:
        ```python
        def scenario(world):
            victim = world.process(worker, world.hosts)

            async def saboteur():
                await asyncio.sleep(2)
                victim.pause(5)

            world.process(saboteur)
        ```
    """

    def __init__(self, world: World, id_: int, name: str, main: Main, args: tuple[Any, ...], *, waited: bool) -> None:
        self.id = id_
        self.name = name
        self.life = 0
        self.paused_until: Micros = 0
        self.isolated_until: Micros = 0
        self.delayed_until: Micros = 0
        self.packet_delay: Micros = 0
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
        """Whether the process is running. A paused process is still alive."""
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
        """Kill the process immediately. It restarts after a moment."""
        if self.alive:
            self._end_life()
            self._world.after(self._rng.randrange(RESTART_AFTER // 3, RESTART_AFTER * 3), "process", self.id)

    def pause(self, seconds: float) -> None:
        """Freeze the process, as a long garbage collection or a suspended VM would.

        Args:
            seconds: The length of the pause, in simulated time.
        """
        self.paused_until = max(self.paused_until, self._world.now + round(seconds * SECOND))

    def cut(self, seconds: float) -> None:
        """Partition the process from all replicas.

        Args:
            seconds: The length of the partition, in simulated time.
        """
        for machine in self._world.machines:
            self._world.links.cut(self.id, machine, round(seconds * SECOND))

    def isolate(self, seconds: float) -> None:
        """Partition the process from all other simulated processes. It can still reach the replicas.

        Args:
            seconds: The length of the partition, in simulated time.
        """
        self.isolated_until = max(self.isolated_until, self._world.now + round(seconds * SECOND))

    def delay_packets(self, seconds: float, *, by_s: float) -> None:
        """Deliver late what other simulated processes send to this process, as a stalled proxy would.

        The packets arrive even if their sender has closed the connection or has died. Later packets of the same
        connection wait behind them, and other connections overtake them.

        Args:
            seconds: How long the fault lasts, in simulated time.
            by_s: How late the packets that are sent during the fault arrive. This can be minutes.
        """
        self.delayed_until = self._world.now + round(seconds * SECOND)
        self.packet_delay = round(by_s * SECOND)

    def set_wall_clock(self, seconds: float) -> None:
        """Change the process's wall clock, as an administrator or NTP might.

        Args:
            seconds: How far the clock is ahead of the true time. Use a negative number for a clock that is behind.
        """
        self.wall_offset_ms = round(seconds * 1_000)

    def bury(self) -> None:
        """Close its coroutines, after the end of the run."""
        for loop in self._loops:
            loop.bury()


class Simulation:
    """One simulation run. Your scenario function receives it, and uses it to start processes and register checks.

    Recipes, tasks, `asyncio.sleep` and `asyncio.timeout` run unchanged. Use `world.now` and `world.rng`, because the real
    clock and an unseeded `random` make a run unrepeatable. Threads of `asyncio.to_thread` and `run_in_executor` take turns
    with the simulator, and may wait only with `world.sleep`. anyio's threads are not simulated. Processes can connect to
    each other with `create_server` and `create_connection`. Subprocesses, files and TLS raise `NotImplementedError`.

    Example:
        ```python
        def scenario(world: Simulation) -> None:
            counter = Counter()
            for name in ("one", "two", "three"):
                world.process(worker, world.hosts, counter, name=name)
            world.at_end(counter.check)
        ```
    """

    def __init__(self, world: World) -> None:
        self._world = world
        self.seed = world.seed
        self.rng = world.stream("scenario")
        """The random generator for your code. Using any other generator makes the run unrepeatable."""
        self.hosts = ",".join(f"replica-{id_}:2181" for id_ in world.machines)
        """The addresses of the simulated cell, for `synod.connect`."""

    @property
    def now(self) -> float:
        """The simulated time since the start of the run, in seconds."""
        return self._world.now / SECOND

    def process(self, main: Main, *args: object, name: str = "", forever: bool = False) -> Process:
        """Run a coroutine function in a new simulated process.

        Args:
            main: The coroutine function. It is called at the start, and again after every restart.
            args: The arguments for `main`. They are passed by reference, so their state survives a crash, like a
                database on another machine.
            name: The name of the process in failure messages.
            forever: Set this if the process never finishes, so that the run does not wait for it.

        Returns:
            The process, on which you can inject faults.
        """
        id_ = PROCESS_FIRST + len(self._world.processes)
        process = Process(self._world, id_, name or f"{main.__name__}-{id_}", main, args, waited=not forever)
        self._world.processes[id_] = process
        process.start()
        return process

    def sleep(self, seconds: float) -> None:
        """Let simulated time pass in a thread. Use this instead of `time.sleep` in code that `asyncio.to_thread` runs.

        Args:
            seconds: How long the thread is busy. The event loop and the other processes run in the meantime.

        Raises:
            UserError: The caller is not a thread of a simulated process.
        """
        sleep(seconds)

    def at_end(self, check: Callable[[], None]) -> None:
        """Register a check that runs after all processes have finished.

        Args:
            check: A function without arguments. It fails the run by raising, for example with `assert`.
        """
        self._world.checks.append(check)

    def violated(self, text: str) -> None:
        """Fail the run immediately.

        Args:
            text: What went wrong. This becomes `Outcome.violation`.

        Raises:
            Violation: Always.
        """
        self._world.report(text)
        raise Violation(text)


type Scenario = Callable[[Simulation], None]


class Found(AssertionError):
    """The `AssertionError` that `check` raises for the first seed that fails.

    Attributes:
        outcome: The failed run, with its `seed`, `violation` and `trace`.

    Example:
        ```python
        with pytest.raises(Found) as found:
            check(buggy_scenario)
        print(found.value.outcome.seed)
        ```
    """

    def __init__(self, outcome: Outcome) -> None:
        self.outcome = outcome
        super().__init__(
            f"seed {outcome.seed}: {outcome.violation}. To reproduce it, call synod.sim.run with this seed "
            f"(trace {outcome.trace})"
        )

    def __reduce__(self) -> tuple[object, ...]:
        """Let pickle and copy restore it from its outcome."""
        return type(self), (self.outcome,), self.__dict__


def run(
    scenario: Scenario, *, seed: int, plan: Plan | None = None, seconds: float = 15.0, patience: float = 60.0
) -> Outcome:
    """Run a scenario with one seed: first with faults, then on a healed cell until its processes finish.

    Args:
        scenario: A function that takes a `Simulation`, starts the processes and registers the checks.
        seed: Determines every delay and fault. The same seed gives the same run on every machine.
        plan: The faults to inject. By default, the seed selects them.
        seconds: How long faults are injected, in simulated seconds.
        patience: How long the processes may take to finish after the faults have healed, in simulated seconds.

    Returns:
        The result. A failure is reported in its `violation`, and is not raised.
    """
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
    """Run a scenario with many seeds, and stop at the first failure.

    Args:
        scenario: A function that takes a `Simulation`, starts the processes and registers the checks.
        seeds: The seeds to run.
        plan: The faults to inject. By default, each seed selects a different mix.
        seconds: How long faults are injected in each run, in simulated seconds.
        patience: How long the processes may take to finish after the faults have healed, in simulated seconds.

    Returns:
        The results of all runs.

    Raises:
        Found: A check failed, your code raised an exception, the cell broke a guarantee, or a process did not finish.
    """
    outcomes = []
    for seed in seeds:
        outcome = run(scenario, seed=seed, plan=plan, seconds=seconds, patience=patience)
        if outcome.violation is not None:
            raise Found(outcome)
        outcomes.append(outcome)
    return outcomes
