"""The error of a state that does not fit. Pickles name this module, so the class is not in `models/_typed`."""

from synod.base import UserError


class StateMismatch(UserError):
    """A key's state and a model do not fit each other."""
