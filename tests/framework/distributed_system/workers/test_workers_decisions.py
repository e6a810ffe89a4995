"""The table of a worker's decisions keeps its promises on every path through it."""

from synod.framework.distributed_system.workers.common._decisions import STEPS, Action, Event, Phase


def reachable():
    """Yield each step that some order of events leads to, with the slots that the exchange holds before and after it."""
    seen, todo = set(), [(Phase.QUEUED, 0)]
    while todo:
        phase, slots = state = todo.pop()
        if state in seen:
            continue
        seen.add(state)
        assert slots in (0, 1), f"{phase.name} holds {slots} slots"
        for event in Event:
            after, action = STEPS[phase, event]
            has_taken = event is Event.GOT_SLOT and after is not phase
            slots_after = slots + has_taken - (action is Action.FREE_SLOT)
            yield phase, event, action, after, slots_after
            todo.append((after, slots_after))


def test_a_handler_runs_in_a_slot_and_each_slot_is_freed_once():
    slots_in = {(after, slots) for _, _, _, after, slots in reachable()}
    assert {slots for phase, slots in slots_in if phase is Phase.RUNNING} == {1}
    assert {slots for phase, slots in slots_in if phase is Phase.ENDING} == {0}
    assert {phase for phase, _ in slots_in} == set(Phase)


def test_nothing_declines_or_cancels_a_handler_that_has_started():
    actions = {action for phase, _, action, _, _ in reachable() if phase in (Phase.RUNNING, Phase.ENDING)}
    assert actions == {Action.NOTHING, Action.WATCH_HANDLER, Action.TELL_HANDLER, Action.FREE_SLOT}
