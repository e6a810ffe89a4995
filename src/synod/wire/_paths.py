"""Validates znode paths. Ref: Apache ZooKeeper 3.8, `PathUtils.validatePath`."""

from synod.base import BadArguments, shortened


def path_problem(path: str, *, sequential: bool = False) -> str | None:
    """Describe the error in a path; None when it is valid.

    Args:
        path: an absolute path, separated by `/`.
        sequential: the server will append a number, so the path may end with a slash.
    """
    if sequential:
        path += "1"
    if not path:
        return "a path must not be empty"
    if path[0] != "/":
        return "a path must start with a slash"
    if path == "/":
        return None
    if path[-1] == "/":
        return "a path must not end with a slash"
    for part in path[1:].split("/"):
        if not part:
            return "a path must not contain two slashes in a row"
        if part in (".", ".."):
            return "a path must not contain a . or .. component"
    if not path.isprintable() or not path.isascii():
        return _character_problem(path)
    return None


def _character_problem(path: str) -> str | None:
    for character in path:
        # Java checks UTF-16 units: a character beyond the basic plane is a pair of surrogates there.
        if (
            character <= "\u001f"
            or "\u007f" <= character <= "\u009f"
            or "\ud800" <= character <= "\uf8ff"
            or character >= "\ufff0"
        ):
            return f"a path must not contain the character U+{ord(character):04X}"
    return None


def validate_path(path: str, *, sequential: bool = False) -> None:
    """Check that a path can name a znode.

    Raises:
        BadArguments: it cannot, and the message says why; nothing was sent.
    """
    problem = path_problem(path, sequential=sequential) if isinstance(path, str) else "a path must be a str"
    if problem is not None:
        raise BadArguments(f"{problem}, got {shortened(repr(path))}")
