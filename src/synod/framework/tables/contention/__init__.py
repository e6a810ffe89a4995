"""Progress on popular records: transactions that keep colliding take turns. Safety does not depend on this package.

    `_contention`  decides when a transaction takes a turn, and when it gives up
    `_turns`       the queue of turns, which all processes share

Start with `Contention`, which lasts for all attempts of one transaction.
"""

lazy from ._contention import Contention, Popularity
lazy from ._turns import Turns

__all__ = ["Contention", "Popularity", "Turns"]
