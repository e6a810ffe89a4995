"""The releases that a lock still needs: one for each acquisition.

A signal handler can raise between any two steps of a release, which is then started again. So releases are not counted. Each has
a *ticket*, which can be used only once. A change of a list is atomic, so this needs no mutex, which the handler could find locked.
"""

import contextlib

from synod.client._internal import Block

type Tickets = list[object]
"""The ticket of one release, or nothing if no release was pending."""


class PendingReleases:
    """The unused tickets of one lock. Any thread may use them. The object is true while a release is pending."""

    def __init__(self, count: int) -> None:
        self._tickets = [object() for _ in range(count)]
        self.blocks: dict[Block, object] = {}
        """The open `with` blocks, each with its `Tickets`. This is the table of `WithBlock`, kept here to outlive a `KeyLock`."""

    def __len__(self) -> int:
        return len(self._tickets)

    def add(self) -> None:
        """Note a reentrant acquisition."""
        ticket = object()
        try:
            self._tickets.append(ticket)
        except BaseException:  # a signal handler raised
            self.use([ticket])
            raise

    def latest(self) -> Tickets:
        """Return the ticket of the latest acquisition."""
        return self._tickets[-1:]

    def of_no_block(self) -> Tickets:
        """Return the latest ticket that no open block will use."""
        if not self.blocks:
            return self._tickets[-1:]
        of_blocks = [ticket for block in tuple(self.blocks) for ticket in self.of_block(block)]
        return [ticket for ticket in self._tickets if ticket not in of_blocks][-1:]

    def of_block(self, block: Block | None) -> Tickets:
        """Return the ticket for the end of a block."""
        tickets = self.latest() if block is None else self.blocks.get(block)
        return tickets if isinstance(tickets, list) else []

    def end_with(self, tickets: Tickets) -> bool:
        """Whether no other release is pending."""
        return self._tickets in ([], tickets)

    def use(self, tickets: Tickets | None) -> bool:
        """Use a ticket, and return whether it was unused. None picks a ticket of no block, or else the innermost block's."""
        if tickets is None:
            tickets = self.of_no_block() or self.latest()
        for ticket in tickets:
            with contextlib.suppress(ValueError):  # another thread was faster
                self._tickets.remove(ticket)
                return True
        return False
