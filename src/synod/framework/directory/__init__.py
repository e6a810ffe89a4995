"""Who is running: the entries that instances and workers keep in the cell, and the view of them that their callers follow.

to see                                           read
-----------------------------------------------  ----------------
how a process registers                          `_instances`
how others find it, and the owner of a key       `_directory`
which key a path has                             `_templates`
how a process of too old a release is noticed    `_old_instances`
"""

lazy from ._directory import CALLER_PREFIX, ROOT, Directory, Settings
lazy from ._instances import InstanceEntry
lazy from ._old_instances import read_instances, refuse_old_instances
lazy from ._templates import KEY_BYTES_MAX, TYPES, KeyRules, KeyTooLong

__all__ = [
    "CALLER_PREFIX",
    "KEY_BYTES_MAX",
    "ROOT",
    "TYPES",
    "Directory",
    "InstanceEntry",
    "KeyRules",
    "KeyTooLong",
    "Settings",
    "read_instances",
    "refuse_old_instances",
]
