"""With `atomic=True`, the keyed functions that a write awaits run in its process, on borrowed keys, and share its commit.

    step      module         what happens
    --------  -------------  -------------------------------------------------------------------------------------
    borrow    `_borrowing`   The first use of a key asks its owner for a loan, which waits in the key's queue.
    lend      `_lending`     The owner loads the key, and returns its state with the terms that the commit checks.
    order     `_held_keys`   A transaction waits only for keys in ascending order. Otherwise it restarts.
    run       `_savepoint`   A function changes its key in memory. Its changes are discarded if it raises.
    commit    `_attempt`     One `multi` or SQL statement saves all keys, the sent calls and the response.

In the cell, the commit checks the fence of the write's own key, and each lender's fence at the version that was lent. Another
instance can write a lent key only when that fence is gone. The lender can write it only after the borrower has promised
that no commit will follow, or after the lender has advanced the fence's version. So nothing that a successful commit has
read was written in between. The argument needs no clock, and covers keys that are absent, recreated or only read.

In PostgreSQL, the commit compares and locks every row that the transaction has used.

With `atomic=True`, a write without a key is a transaction too. Otherwise, the keyed functions that it awaits would
commit separately, and a failed transfer could keep its debit.
"""

lazy from ._attempt import KeyedAttempt, current_savepoint
lazy from ._borrowing import Borrower
lazy from ._held_keys import HeldKeys
lazy from ._lending import Hold, lend, lend_to_peer
lazy from ._savepoint import Savepoint

__all__ = ["Borrower", "HeldKeys", "Hold", "KeyedAttempt", "Savepoint", "current_savepoint", "lend", "lend_to_peer"]
