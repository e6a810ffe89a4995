"""Admission: an overloaded instance works for the callers that are still waiting, and refuses none of them.

    question                                       module
    ---------------------------------------------  ---------------------
    does a request start now, or does it wait?     `_scheduler`, `_lane`
    which waiting request starts next?             `_queue`
    whose responses reach nobody?                  `_evidence`
    when has the event loop time for more starts?  `_pace`
    which routes keep the event loop busy?         `_loop_watch`
    which routes do operators hear about?          `_overloads`

Those modules do no I/O, and take the time as an argument. `_admission` connects them to the event loop and to the
callers' connections, `_threads` to the thread pools, `_step_times` to the running requests,
and `_read_ahead` to the bodies of waiting requests. `_dropped_writes` reports the writes that never ran.
"""

lazy from ._admission import Admission
lazy from ._step_times import STEP_TIMER_IN_SCOPE
lazy from ._threads import ThreadPools

__all__ = ["STEP_TIMER_IN_SCOPE", "Admission", "ThreadPools"]
