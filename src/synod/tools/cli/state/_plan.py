"""Refuses a statement to which DuckDB would give an inexact result, before the statement runs.

    the statement                                   what DuckDB would do
    ----------------------------------------------  -------------------------------------------------
    sorts JSON, or takes its maximum                compare the text, so that 9 is more than 100
    compares JSON with a number, without a cast     round the JSON to that number's type
    reads a padded STRUCT as JSON                   show the members of all rows (see `_columns`)
    writes a large sum of integers to Parquet       round it to a DOUBLE

The checks read the statement's plan, which has the type of each expression, whatever aliases or subqueries lead to it. DuckDB
shows no plan that reads a file, so empty stand-ins replace the scans of the tables meanwhile.
"""

# ruff: noqa: ANN401 -- JSON

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterator
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from synod.base import UserError, printable

from ._columns import Usage

if TYPE_CHECKING:
    from duckdb import DuckDBPyConnection

_Node = dict[str, Any]

_ORDERS: Final = ("COMPARE_LESS", "COMPARE_GREATER", "COMPARE_BETWEEN", "COMPARE_NOT_BETWEEN")
_SORTS_ALL: Final = ("greatest", "least")
_SORTS_FIRST: Final = ("min", "max", "median", "quantile", "quantile_disc")
_SORTS_LIST: Final = ("_sort", "_grade_up")
_SORTS_SECOND: Final = ("arg_min", "arg_max", "argmin", "argmax", "min_by", "max_by")

_CAST: Final = re.compile(rb"::|(try_)?cast\b", re.IGNORECASE)
_DOUBLE_EXACT_MAX: Final = 2**53


class Scan(NamedTuple):
    """A view that reads files.

    Attributes:
        name: its qualified name.
        select: its query.
        stand_in: a query with the same columns, which reads no file.
    """

    name: str
    select: str
    stand_in: str


def check_statement(database: DuckDBPyConnection, statement: str, *, scans: Collection[Scan], usage: Usage) -> None:
    """Raise `UserError` if a statement of the query that `usage` describes would have an inexact result."""
    texts = statement.encode(), usage.sql.encode()  # a view's places are in the whole query
    plan = _plan_of(database, statement, scans)
    if plan["error"] and plan["error_type"] not in ("binder", "catalog", "parser"):  # those fail when they run
        _check_without_plan(database, statement)
    for node in _nodes(plan.get("plans")):
        for operand in _compared(node, texts):
            if _has_json(operand.get("return_type")):
                name = next((part["alias"] for part in _nodes(operand) if _is_named_column(part)), "")
                raise UserError(
                    f"the query compares or sorts {printable(name) or 'a value'}, which is JSON, so the result would be "
                    "wrong. A column is JSON if no other type holds all of its values exactly. Cast it, as in "
                    "TRY_CAST(size AS DOUBLE), or compare its text, as in (size->>'$')."
                )
        if (names := _members_as_json(node)) and names in usage.padded:
            raise UserError(
                "the query selects a member with a dot, so its JSON functions would see the members of all rows in "
                "each such object. Select the member with ->> instead."
            )
        if node.get("type") == "LOGICAL_COPY_TO_FILE" and node["function_name"] == "parquet":
            _check_parquet(database, node)


def _plan_of(database: DuckDBPyConnection, statement: str, scans: Collection[Scan]) -> _Node:
    for scan in scans:
        database.execute(f"CREATE OR REPLACE VIEW {scan.name} AS {scan.stand_in}")
    [(text,)] = database.execute("SELECT json_serialize_plan(?, optimize := false)", [statement]).fetchall()
    for scan in scans:
        database.execute(f"CREATE OR REPLACE VIEW {scan.name} AS {scan.select}")
    plan: _Node = json.loads(text)
    return plan


def _check_without_plan(database: DuckDBPyConnection, statement: str) -> None:
    """Refuse a PIVOT, or a statement that reads the user's own files, if it names a field that is JSON."""
    columns = database.execute(
        "SELECT table_name, column_name FROM duckdb_columns() WHERE schema_name = 'main' AND NOT internal "
        "AND table_name NOT IN ('state', 'calls') AND data_type LIKE '%JSON%'"
    )
    for names in columns.fetchall():
        if all(re.search(rf"(?<!\w){re.escape(name)}(?!\w)", statement, re.IGNORECASE) for name in names):
            raise UserError(
                f"this kind of statement cannot be checked for a wrong comparison of {printable(names[1])}, which is "  # noqa: S608 -- advice
                "JSON. Cast the column in an earlier statement, as in CREATE TABLE sizes AS SELECT key, "
                "TRY_CAST(size AS DOUBLE) AS size FROM pages."
            )


def _nodes(part: Any) -> Iterator[_Node]:
    if isinstance(part, dict):
        yield part
    if isinstance(part, dict | list):
        for item in part.values() if isinstance(part, dict) else part:
            yield from _nodes(item)


def _has_json(kind: Any) -> bool:
    return any(part.get("alias") == "JSON" for part in _nodes(kind))


def _is_named_column(node: _Node) -> bool:
    return node.get("type") == "BOUND_REF" and bool(node.get("alias"))


def _function_of(node: _Node) -> str:
    return str(node["qname"]["path"][-1]) if node.get("qname") and "return_type" in node else ""


def _compared(node: _Node, texts: tuple[bytes, ...]) -> list[_Node]:
    """Return the expressions whose order a node uses, and those that it converts for a comparison."""
    kind, function = str(node.get("comparison") or node.get("type")), _function_of(node)
    operands: list[_Node] = [node["left"], node["right"]] if "comparison" in node else node.get("children") or []
    if kind in ("ASCENDING", "DESCENDING"):
        return [node["expression"]]
    if kind.startswith("COMPARE_") or function in _SORTS_ALL:
        converted = [operand["children"][0] for operand in operands if _is_implicit_cast(operand, texts)]
        return converted + operands if kind.startswith(_ORDERS) or function in _SORTS_ALL else converted
    if function in _SORTS_FIRST or function.endswith(_SORTS_LIST):
        return operands[:1]
    return operands[1:2] if function.startswith(_SORTS_SECOND) else []


def _is_implicit_cast(node: _Node, texts: tuple[bytes, ...]) -> bool:
    """Return whether a node is a cast to another type than text, and the query does not spell it out."""
    if node.get("type") != "OPERATOR_CAST" or "return_type" not in node or node["return_type"]["id"] == "VARCHAR":
        return False
    return not any(_CAST.match(text[node["query_location"] :]) for text in texts)


def _members_as_json(node: _Node) -> frozenset[str]:
    """Return the names of the members of a STRUCT that a node converts to JSON."""
    if _function_of(node) not in ("__cast", "to_json") or not _has_json(node["return_type"]):
        return frozenset()
    source = node["children"][0].get("return_type") or {}
    members = source["type_info"]["child_types"] if source.get("id") == "STRUCT" else []
    return frozenset(member["first"] for member in members)


def _check_parquet(database: DuckDBPyConnection, copy: _Node) -> None:
    """A sum of integers is a HUGEINT, which Parquet lacks."""
    columns = zip(copy["names"], copy["expected_types"], strict=True)
    for position, (name, kind) in enumerate(columns, start=1):
        if kind["id"] not in ("HUGEINT", "UHUGEINT"):
            continue
        parsed = {"error": False, "statements": [{"node": copy["copy_info"]["select_statement"]}]}
        [(select,)] = database.execute("SELECT json_deserialize_sql(?)", [json.dumps(parsed)]).fetchall()
        if database.execute(f"FROM ({select}) WHERE abs(#{position}) > {_DOUBLE_EXACT_MAX} LIMIT 1").fetchall():
            raise UserError(
                f"Parquet would round the large integers in {printable(name)}. The file was not written. Cast them, as "
                "in sum(cents)::DECIMAL(38,0)."
            )
