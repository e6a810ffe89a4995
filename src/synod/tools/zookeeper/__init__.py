"""Reads the data directory of Apache ZooKeeper, and converts its znodes to the state of a synod cell.

| module       | subject                                                          |
|--------------|------------------------------------------------------------------|
| `_fields`    | the fields of ZooKeeper's files, read with bounded memory        |
| `_snapshot`  | a snapshot file                                                  |
| `_log`       | a transaction log file                                           |
| `_database`  | ZooKeeper's znodes and sessions, and how transactions change them |
| `_directory` | which files to read, and whether they are complete               |
| `_convert`   | the differences between ZooKeeper's tree and synod's             |

Read `_directory` first. docs/internals/decisions/storage.md gives the reasons.
"""

lazy from ._convert import Converted, convert
lazy from ._directory import Recovered, read_directory

__all__ = ["Converted", "Recovered", "convert", "read_directory"]
