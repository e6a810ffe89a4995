"""`Write`: the object that a `synod.fenced` block works with."""

from typing import Any

from synod.framework.runs import BlockStatus

from ._block import Block


class Write[Answer = Any]:
    """The state of one fenced transaction: the value of `with synod.fenced(...) as write`.

    Example:
        ```python
        with synod.fenced(session, returns=Receipt) as write:
            if not write.is_repeat:
                write.answer = Receipt(total=charge(session))
        return write.answer
        ```

    Attributes:
        key: The key that the block writes to.
        token: The fencing token that was checked.
        idempotency_key: The string that is the same for each retry of the request, or None.
    """

    __slots__ = ("_outcome", "idempotency_key", "key", "token")

    def __init__(self, claim: Block, outcome: Outcome) -> None:
        self.key = claim.key
        self.token = claim.token
        self.idempotency_key = claim.id
        self._outcome = outcome

    @property
    def is_repeat(self) -> bool:
        """Whether this is a retry of a completed request.

        If so, `answer` is the stored result of that request, and the block's writes are discarded.
        """
        self._outcome.status.is_noticed |= self._outcome.is_repeat
        return self._outcome.is_repeat

    @property
    def was_applied(self) -> bool:
        """Whether an earlier attempt committed this block. If so, the block's writes are discarded.

        This differs from `is_repeat` in a block with `step=`, if the earlier attempt failed before its final block.

        `answer` is then the step's stored result. Once the request is complete, a step's `answer` is the request's
        result instead, as plain JSON data.
        """
        self._outcome.status.is_noticed = True
        return self._outcome.was_applied

    @property
    def answer(self) -> Answer:
        """The result of the block, which is stored with its writes. Set it in the block, and return it after the block.

        After the block it is decoded from the stored JSON, for the first attempt and for each retry: as the type
        that `returns` declares, or else as dicts, lists, strings and numbers.

        With `returns`, you can assign a value of that type, or an ORM object with the same attributes. Type checkers
        accept only the type, so write `OrderOut.model_validate(order)` for them. A SQLModel table class works as
        `returns`, but inside a list or another model its fields lose their types, so use a response model there. Give a
        new field a default, so that results stored by your previous release still fit.

        Without `returns`, you can assign JSON types, pydantic models, dataclasses, dates and times, `UUID`, enums and
        `Decimal`, which becomes a string. Assign `None` if the handler has no result. A result that cannot be stored,
        or is larger than 1 MiB of JSON, rolls the write back.

        If a retry writes again, and neither reads the stored result nor assigns an equal one, its response could name rows
        that were never stored. The caller then gets 409, unless the response is empty or a literal in the handler.
        """
        self._outcome.status.is_noticed |= not self._outcome.is_assigned
        answer: Answer = self._outcome.answer
        return answer

    @answer.setter
    def answer(self, answer: Answer) -> None:
        self._outcome.answer, self._outcome.is_assigned = answer, True


class Outcome:
    """The state that a block's `Write` and its transaction share."""

    __slots__ = ("answer", "is_assigned", "is_repeat", "status", "was_applied")

    def __init__(self, status: BlockStatus, *, is_repeat: bool, was_applied: bool, answer: object) -> None:
        self.status = status
        self.is_repeat = is_repeat
        self.was_applied = was_applied
        self.answer: Any = answer
        self.is_assigned = False
        """Whether `answer` is what this attempt has assigned, instead of what is stored."""
