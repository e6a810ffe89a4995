"""`invariant`: an assertion that also runs in production.

It runs about a dozen times in every step of the core, so it is compiled. It has its own module because the exceptions
are not.
"""

from ._errors import InvariantViolation


def invariant(holds: object, fact: str) -> None:
    """Stop the replica when a fact that must hold does not hold.

    The check also runs in production: a replica in a wrong state must not answer.

    Raises:
        InvariantViolation: `fact` does not hold.
    """
    if not holds:
        raise InvariantViolation(fact)
