"""A whole state as rows, for `synod state` (`_rows`), and the progress of such a command (`_progress`)."""

lazy from ._progress import Progress
lazy from ._rows import CALLS, KEYS, KINDS, PAGE_ROWS, RESPONSES, TITLES, Kind, Row, Rows, as_text

__all__ = ["CALLS", "KEYS", "KINDS", "PAGE_ROWS", "RESPONSES", "TITLES", "Kind", "Progress", "Row", "Rows", "as_text"]
