"""A line of progress on the terminal, for commands that can take minutes."""

import sys


def show_progress(text: str) -> None:
    """Replace the line of progress on stderr, if that is a terminal. An empty text erases the line."""
    if sys.stderr.isatty():
        sys.stderr.write(f"\r\x1b[K{text}")
        sys.stderr.flush()
