"""Keeps the arguments `a/b` and `a%2Fb` of keyed functions from sharing the state of their common key.

Both spellings have stored state, so neither can be refused outright, nor be given another key. The store does not record
which argument has written a state. So the process in which the functions run remembers that, and refuses the second spelling.
It cannot know the calls of other processes, or those before its start.
"""

from collections import OrderedDict
from collections.abc import Iterable
from typing import Final

from synod.framework.service.routes import ESCAPED_SLASH, BadKeyArgument
from synod.framework.state.models import EMPTY
from synod.framework.state.saves import state_of_write

_KEYS_MAX: Final = 10_000
"""How many keys are remembered. That takes about 3 MB with keys of 100 characters."""


class SlashSpellings:
    """The arguments with which the functions of one service have most recently used keys with an escaped slash."""

    def __init__(self, service: str) -> None:
        self._service = service
        self._by_key: OrderedDict[str, int] = OrderedDict()

    def admit(self, function: str, arguments: Iterable[tuple[str, str]]) -> None:
        """Note the names and texts of the running function's arguments whose slashes are escaped in its key.

        Raises:
            BadKeyArgument: the key has state, and another spelling has used it.
        """
        doubtful = {name: text for name, text in arguments if "/" in text or ESCAPED_SLASH in text}
        if not doubtful or (state := state_of_write(self._service)) is None:
            return
        spelling = hash(tuple(doubtful.values()))
        if state.copy.stored != EMPTY and self._by_key.get(state.key, spelling) != spelling:
            name = next(iter(doubtful))
            raise BadKeyArgument(
                f"{function} did not run: the state of {state.key!r:.100} belongs to another spelling of `{name}`, because "
                f"/ and %2F have the same key. If they are different IDs, end the function's key with {{{name}:path}}. "
                f"If they are the same ID, write {{{name}:str}}."
            )
        self._by_key[state.key] = spelling
        self._by_key.move_to_end(state.key)
        if len(self._by_key) > _KEYS_MAX:
            self._by_key.popitem(last=False)
