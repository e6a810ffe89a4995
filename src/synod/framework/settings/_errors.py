"""The error for names and values that a settings class does not accept."""

from synod.base import UserError


class Invalid(UserError):
    """The settings class rejects a name or a value.

    Example:
        ```python
        try:
            await shop.change({"discount": 500})
        except Invalid as error:
            print(error)
        ```
    """

    fields: frozenset[str] = frozenset()
    """The fields whose values were rejected, if they are known."""

    variables: tuple[str, ...] = ()
    """The environment variables that these values came from."""
