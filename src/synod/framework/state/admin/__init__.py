"""What an operator does to a state.

subject                                     module
------------------------------------------  -------------
import, move and deletion of a whole state  `_admin`
changes of some keys, live or not           `_changes`
their checks without an instance            `_offline_checks`
misspelled and omitted fields               `_members`
an edit's way to a running instance         `_handoff`
the format of an export                     `_lines`
a state's restore from a backup             `_restore`
the list, retry and drop of stored calls    `_call_admin`
"""

lazy from ._admin import StateAdmin, state_names
lazy from ._call_admin import all_calls, drop_call, find_calls, retry_call
lazy from ._changes import change_keys, import_live, is_live
lazy from ._handoff import APPLY_S, EditTaker, submit_edit
lazy from ._lines import line_of, line_of_call, parse_lines, parse_state
lazy from ._members import distinct_warnings, review_conversions, review_members
lazy from ._offline_checks import KeyChange
lazy from ._restore import StateRestore, is_state_root

__all__ = [
    "APPLY_S",
    "EditTaker",
    "KeyChange",
    "StateAdmin",
    "StateRestore",
    "all_calls",
    "change_keys",
    "distinct_warnings",
    "drop_call",
    "find_calls",
    "import_live",
    "is_live",
    "is_state_root",
    "line_of",
    "line_of_call",
    "parse_lines",
    "parse_state",
    "retry_call",
    "review_conversions",
    "review_members",
    "state_names",
    "submit_edit",
]
