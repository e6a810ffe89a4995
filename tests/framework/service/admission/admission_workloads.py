"""Random workloads: several routes, impatient callers, stalls, a job in the event loop, and a process that lacks CPU time.

An idle instance would serve every caller, except those who leave by design.
"""

import contextlib
import math
import random
from collections import Counter
from functools import partial
from types import SimpleNamespace

from admission_world import OVERHEAD_S, Call, World

SECONDS = 30
SHAPES = {  # the steps, given a computation, a wait, and the time in a thread or a database connection
    "compute": lambda c, w, h: [("block", c)],
    "compute, wait": lambda c, w, h: [("block", c), ("wait", w)],
    "wait, compute": lambda c, w, h: [("wait", w), ("block", c)],
    "write": lambda c, w, h: [("wait", 0.002), ("block", c), ("wait", 0.005)],
    "wait, compute, wait": lambda c, w, h: [("wait", w / 2), ("block", c), ("wait", w / 2)],
    "another task": lambda c, w, h: [("wait", w / 20), ("hidden", c), ("wait", 0)],
    "def": lambda c, w, h: [("thread", h)],
    "def dependency": lambda c, w, h: [("thread", 0.001), ("wait", w), ("block", c)],
    "pool": lambda c, w, h: [("query", h), ("block", c / 20)],
    "wait": lambda c, w, h: [("block", 0.0002), ("wait", w)],
}
MIXES = {  # each has a mean of 1
    "equal": lambda rng: 1,
    "varied": lambda rng: min(rng.expovariate(1), 6),
    "cheap and costly": lambda rng: 4.8 if rng.random() < 0.2 else 0.05,
}


def generate(seed):
    """Return a workload. Its `load` is that of the scarcest resource."""
    rng = random.Random(seed)

    def between(low, high):
        return round(low * (high / low) ** rng.random(), 4)

    def sometimes(chance, value, otherwise=None):
        return value if rng.random() < chance else otherwise

    w = SimpleNamespace(
        seed=seed,
        load=sometimes(0.6, round(rng.uniform(0.3, 0.97), 2), between(1, 5)),
        threads=rng.choice([4, 4, 16, 40]),
        new_connections=rng.random() < 0.4,
        job=sometimes(0.2, (between(0.01, 0.4), rng.choice([0.1, 0.3, 0.6]))),  # its step, and its share of the loop
        processor=sometimes(0.2, between(0.15, 0.6), 1),  # the share that the process gets
        peak_until=rng.choice([SECONDS, SECONDS, 10]),  # after an overload, the load falls to a half
        stalls=[
            (rng.choice(["loop", "upstream", "cold cache", "burst"]), between(2, 15), between(0.3, 4))
            for _ in range(rng.choice([0, 0, 1, 1, 2]))
        ],
        routes=[],
        calls=[],
        pauses=[],
    )
    loop_share, use = w.processor * (1 - w.job[1] if w.job else 1), Counter()
    for number in range(rng.choice([1, 1, 2, 3, 4])):
        shape = sometimes(0.4 if number else 0, "wait", rng.choice([*SHAPES][:-1]))
        cost_s = between(0.012, 0.12)
        steps = SHAPES[shape](cost_s * loop_share, between(0.005, 3), cost_s * (w.threads / 2 if shape == "def" else 4))
        route = SimpleNamespace(name=f"{shape} {number}", shape=shape, steps=steps, mix=rng.choice(["equal", *MIXES]))
        route.rate = between(5, 60) if shape == "wait" else between(0.1, 1) if number else 1
        route.timeouts = rng.sample([1, 2, 2, 3, 5, 5, 10, 30], rng.choice([1, 1, 2]))
        route.leave_by_design = sometimes(0.12, rng.choice([0.05, 0.3, 0.6]), 0)
        route.jitter = rng.choice([0, 0.2, 0.9])
        w.routes.append(route)
        for kind, seconds in [*steps, ("block", 2 * OVERHEAD_S)] if shape != "wait" else ():
            size = {"thread": w.threads, "query": 4, "wait": math.inf}.get(kind, loop_share)
            use["block" if kind == "hidden" else kind] += route.rate * seconds / size
    w.scarce = max(use, key=use.get)
    reading = sum(r.rate for r in w.routes if r.shape == "wait") * (2 * OVERHEAD_S + 0.0002 / w.processor)

    def call(route, at, first=()):
        factor, steps = MIXES[route.mix](rng), [*first]
        for kind, seconds in route.steps:
            seconds *= 1 + route.jitter * rng.uniform(-1, 1) if kind == "wait" else factor
            if kind in ("block", "hidden") and w.processor < 1:  # others run after each slice of 4 ms
                seconds += int(seconds / 0.004 + rng.random()) * 0.004 * (1 / w.processor - 1) * rng.uniform(0.3, 1.7)
            steps.append((kind, seconds))
        alone_s = sum(seconds for _, seconds in steps)
        patience_s = max(rng.choice(route.timeouts), math.ceil(1.5 * alone_s))
        w.calls.append((route.name, steps, at, sometimes(route.leave_by_design, rng.random() * alone_s, patience_s)))

    for route in w.routes:
        is_scaled, at = route.shape != "wait", 0
        route.rate *= w.load * (1 - reading) / use[w.scarce] if is_scaled else 1
        late_rate = route.rate * (0.5 / w.load if is_scaled and w.load > 1 else 1)
        while (at := at + rng.expovariate(route.rate if at < w.peak_until else late_rate)) < SECONDS:
            call(route, at)
    for kind, at, seconds in w.stalls:
        route = rng.choice(w.routes)
        if kind == "loop":
            w.pauses.append((at, at + seconds))
        for _ in range({"cold cache": 8, "burst": int(route.rate * seconds / max(w.load, 1))}.get(kind, 0)):
            call(route, at, [("block", seconds / 8)] if kind == "cold cache" else ())
    at = 0
    while w.processor < 1 and (at := at + rng.expovariate(30)) < SECONDS + 10:  # a starved process also wakes late
        w.pauses.append((at, at := at + rng.expovariate(w.processor / 0.006)))
    return w


class Over(Exception):
    """No caller waits any more."""


def served(workload, *, has_admission):
    """Return how many callers get their responses in time."""
    world = World(threads=workload.threads, new_connections=workload.new_connections, has_admission=has_admission)
    world.stalls = [(at, at + seconds) for kind, at, seconds in workload.stalls if kind == "upstream"]
    calls = [world.send(Call(*call)) for call in workload.calls]

    def pause(until):
        world.now = max(world.now, until)

    def end():
        raise Over

    for since, until in workload.pauses:
        world.at(since, partial(pause, until))
    if workload.job:
        step_s, share = workload.job
        world.background(step_s, every_s=step_s * (1 / share - 1), until=SECONDS)
    world.at(max(call.sent_at + call.patience_s for call in calls), lambda: world.at(world.now, end))
    with contextlib.suppress(Over):
        world.run()
    return sum(call.is_served for call in calls)
