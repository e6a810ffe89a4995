"""The table of hints that direct writes keep."""

import weakref

from synod.framework.distributed_system.direct_writes._recent import Recent


class Hint:
    pass


def test_expired_hints_do_not_pile_up_in_a_program_that_writes_now_and_then():
    hints, hint = Recent(1.0), Hint()
    reference = weakref.ref(hint)
    hints.put("a", hint, now=10.0)
    hints.put("b", Hint(), now=10.5)
    assert hints.get("a", now=10.9) is hint
    del hint
    hints.put("c", Hint(), now=20.0)
    assert reference() is None
    assert hints.get("c", now=20.5) is not None
