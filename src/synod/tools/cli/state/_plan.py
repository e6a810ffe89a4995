"""Refuses a statement of `synod state --sql` to which DuckDB would give an inexact result, before the statement runs.

The command copies the stored records to temporary files, which DuckDB queries. `_columns` chooses the type of each column. A column is
JSON if no other type holds all of its values. Objects with different members may become a *padded* STRUCT, in which each object has
the members of all the others too. DuckDB accepts the following statements without an error:

    the statement                                   what DuckDB would do
    ----------------------------------------------  -------------------------------------------------
    sorts JSON, or takes its maximum                compare the text, so that 9 is more than 100
    compares JSON with a number, without a cast     round the JSON to that number's type
    reads a padded STRUCT as JSON                   show the members of all rows
    writes a large sum of integers to Parquet       round it to a DOUBLE

The checks read the statement's *plan*, which has the type of each expression, whatever aliases or subqueries lead to it. DuckDB returns
the plan as nested JSON, and each object in it is a *node*. For example, `size = 5` becomes this, if the column `size` is JSON:

    {"type": "COMPARE_EQUAL", "children": [
        {"type": "OPERATOR_CAST", "return_type": {"id": "INTEGER"}, "query_location": 22, "children": [
            {"type": "BOUND_REF", "alias": "size", "return_type": {"id": "VARCHAR", "type_info": {"alias": "JSON"}}}]},
        ...]}

The `children` of an expression are its operands. A `BOUND_REF` is a column. `query_location` is an offset in the SQL, in bytes.
"""

# ruff: noqa: ANN401 -- JSON

import json
import re
from collections.abc import Collection, Iterator
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from synod.base import UserError, printable

from ._columns import Usage

if TYPE_CHECKING:
    from duckdb import DuckDBPyConnection

type _Node = dict[str, Any]

_ORDER_COMPARISONS: Final = ("COMPARE_LESS", "COMPARE_GREATER", "COMPARE_BETWEEN", "COMPARE_NOT_BETWEEN")
"""How the types of the nodes for <, <=, >, >= and BETWEEN begin. The other comparisons test only for equality."""

# The SQL functions that depend on the order of values, by the arguments that they sort.
_SORTS_ALL_ARGUMENTS: Final = ("greatest", "least")
_SORTS_FIRST_ARGUMENT: Final = ("min", "max", "median", "quantile", "quantile_disc")
_SORTS_FIRST_ARGUMENT_SUFFIXES: Final = ("_sort", "_grade_up")  # as in `list_sort` and `array_reverse_sort`
_SORTS_SECOND_ARGUMENT_PREFIXES: Final = ("arg_min", "arg_max", "argmin", "argmax", "min_by", "max_by")

_MISTAKES_IN_SQL: Final = ("binder", "catalog", "parser")
"""The types of the planner's errors for a wrong statement. It needs no check, because it fails in the same way when it runs."""

_WRITTEN_CAST: Final = re.compile(rb"::|(try_)?cast\b", re.IGNORECASE)

_TOKEN_START: Final = re.compile(rb"\w+|.", re.DOTALL)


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
    """Raise `UserError` if a statement would have an inexact result.

    Args:
        database: in which the earlier statements of the query have run.
        statement: one statement of the query.
        scans: the views that read the temporary files.
        usage: describes the whole query.
    """
    plan = _plan_of(database, statement, scans)
    if plan["error"] and plan["error_type"] not in _MISTAKES_IN_SQL:
        _check_without_plan(database, statement)
        for select in _selects_for_parquet(database, statement):
            _check_parquet(database, select)
    # A node's `query_location` is an offset in the statement. But for a node from a view that an earlier statement has
    # created, it is an offset in the whole query.
    sources = (statement.encode(), usage.sql.encode())
    for node in _nodes(plan.get("plans")):
        _check_comparison(node, sources)
        _check_padded_struct(node, usage)
        if node.get("type") == "LOGICAL_COPY_TO_FILE" and node["function_name"] == "parquet":
            _check_parquet(database, _select_of(database, node))


# -- reading a plan -------------------------------------------------------------------------------------


def _plan_of(database: DuckDBPyConnection, statement: str, scans: Collection[Scan]) -> _Node:
    """Return DuckDB's answer, which has either `plans`, or a true `error` and an `error_type`."""
    for scan in scans:  # DuckDB shows no plan that reads a file, so the stand-ins replace the scans meanwhile
        database.execute(f"CREATE OR REPLACE VIEW {scan.name} AS {scan.stand_in}")
    [(text,)] = database.execute("SELECT json_serialize_plan(?, optimize := false)", [statement]).fetchall()
    for scan in scans:
        database.execute(f"CREATE OR REPLACE VIEW {scan.name} AS {scan.select}")
    plan: _Node = json.loads(text)
    return plan


def _nodes(part: Any) -> Iterator[_Node]:
    """Yield all nodes in a part of a plan, at any depth, including the part itself."""
    if isinstance(part, dict):
        yield part
        for value in part.values():
            yield from _nodes(value)
    elif isinstance(part, list):
        for item in part:
            yield from _nodes(item)


def _has_json(sql_type: Any) -> bool:
    """Return whether a type is JSON, or contains JSON as a list or a STRUCT can."""
    return any(node.get("alias") == "JSON" for node in _nodes(sql_type))


def _function_of(node: _Node) -> str:
    """Return the name of the function that an expression calls, without its schema. Return "" for any other node."""
    is_expression = "return_type" in node
    if not is_expression or not node.get("qname"):
        return ""
    return str(node["qname"]["path"][-1])


def _first_column_name(expression: _Node) -> str:
    """Return the name of the first column in an expression, or "" if the plan names none."""
    for node in _nodes(expression):
        if node.get("type") == "BOUND_REF" and node.get("alias"):
            return str(node["alias"])
    return ""


# -- comparisons of JSON --------------------------------------------------------------------------------


def _check_comparison(node: _Node, sources: tuple[bytes, ...]) -> None:
    """Refuse a node that sorts JSON, or that converts JSON to compare it."""
    for operand in _converted_operands(node, sources) + _sorted_operands(node):
        if _has_json(operand.get("return_type")):
            name = printable(_first_column_name(operand)) or "a value"
            raise UserError(
                f"the query compares or sorts {name}, which is JSON, so the result would be "
                "wrong. A column is JSON if no other type holds all of its values exactly. Cast it, as in "
                "TRY_CAST(size AS DOUBLE), or compare its text, as in (size->>'$')."
            )


def _operation_of(node: _Node) -> tuple[str, list[_Node]]:
    """Return what a node does, such as "COMPARE_EQUAL", and its operands."""
    if "comparison" in node:  # the condition of a join has a form of its own
        return str(node["comparison"]), [node["left"], node["right"]]
    return str(node.get("type")), node.get("children") or []


def _sorted_operands(node: _Node) -> list[_Node]:
    """Return the expressions on whose order a node depends."""
    operation, operands = _operation_of(node)
    function = _function_of(node)
    if operation in ("ASCENDING", "DESCENDING"):  # an item of ORDER BY
        return [node["expression"]]
    if operation.startswith(_ORDER_COMPARISONS) or function in _SORTS_ALL_ARGUMENTS:
        return operands
    if function in _SORTS_FIRST_ARGUMENT or function.endswith(_SORTS_FIRST_ARGUMENT_SUFFIXES):
        return operands[:1]
    if function.startswith(_SORTS_SECOND_ARGUMENT_PREFIXES):
        return operands[1:2]
    return []


def _converted_operands(node: _Node, sources: tuple[bytes, ...]) -> list[_Node]:
    """Return the expressions that DuckDB converts by itself to compare them in a node, as they are before the conversion."""
    operation, operands = _operation_of(node)
    is_comparison = operation.startswith("COMPARE_") or _function_of(node) in _SORTS_ALL_ARGUMENTS
    if not is_comparison:
        return []
    casts = [operand for operand in operands if _is_implicit_cast(operand, sources)]
    return [cast["children"][0] for cast in casts]


def _is_implicit_cast(node: _Node, sources: tuple[bytes, ...]) -> bool:
    """Return whether a node is a cast to another type than text, and the query does not spell it out."""
    if node.get("type") != "OPERATOR_CAST" or "return_type" not in node:
        return False
    if node["return_type"]["id"] == "VARCHAR":  # text loses nothing
        return False
    # The plan has the same node for both kinds of casts, so look at what the user has written there.
    offset = node["query_location"]
    return not any(_WRITTEN_CAST.match(source[offset:]) for source in sources)


def _check_without_plan(database: DuckDBPyConnection, statement: str) -> None:
    """Refuse a statement that names a JSON column and its table, because it may compare that column.

    This coarse check is for the valid statements that have no plan: a PIVOT, or one that reads the user's own files.
    """
    json_columns = database.execute(
        "SELECT table_name, column_name FROM duckdb_columns() WHERE schema_name = 'main' AND NOT internal "
        "AND table_name NOT IN ('state', 'calls') AND data_type LIKE '%JSON%'"
    )
    for table, column in json_columns.fetchall():
        if _has_word(statement, table) and _has_word(statement, column):
            raise UserError(
                f"this kind of statement cannot be checked for a wrong comparison of {printable(column)}, which is "  # noqa: S608 -- advice
                "JSON. Cast the column in an earlier statement, as in CREATE TABLE sizes AS SELECT key, "
                "TRY_CAST(size AS DOUBLE) AS size FROM pages."
            )


def _has_word(statement: str, word: str) -> bool:
    return re.search(rf"(?<!\w){re.escape(word)}(?!\w)", statement, re.IGNORECASE) is not None


# -- padded STRUCTs -------------------------------------------------------------------------------------


def _check_padded_struct(node: _Node, usage: Usage) -> None:
    """Refuse a node that converts a padded STRUCT to JSON. Such a STRUCT is recognized by the names of its members."""
    converts_to_json = _function_of(node) in ("__cast", "to_json") and _has_json(node["return_type"])
    if not converts_to_json:
        return
    operand_type = node["children"][0].get("return_type") or {}
    if operand_type.get("id") != "STRUCT":
        return
    members = operand_type["type_info"]["child_types"]  # each is {"first": its name, "second": its type}
    names = frozenset(member["first"] for member in members)
    if names and names in usage.padded:
        raise UserError(
            "the query selects a member with a dot, so its JSON functions would see the members of all rows in "
            "each such object. Select the member with ->> instead."
        )


# -- Parquet --------------------------------------------------------------------------------------------


def _check_parquet(database: DuckDBPyConnection, select: str) -> None:
    """Refuse to write the rows of a query to Parquet if that would round an integer, also in a list, a STRUCT or a MAP.

    A sum of integers is a HUGEINT. Parquet lacks that type, so DuckDB writes a DOUBLE. Most sums are small enough for that, so
    this check runs the query, and looks for one that is not.
    """
    columns = database.execute(f"DESCRIBE FROM ({select})").fetchall()
    for position, (name, sql_type, *_) in enumerate(columns, start=1):
        if "HUGEINT" not in sql_type:
            continue
        written = column = f"#{position}"  # DuckDB's syntax for a column by its position
        for integer in ("HUGEINT", "UHUGEINT"):
            written = f"replace_type({written}, NULL::{integer}, NULL::DOUBLE)"
        is_rounded = f"TRY_CAST({written} AS {sql_type}) IS DISTINCT FROM {column}"
        if database.execute(f"FROM ({select}) WHERE {is_rounded} LIMIT 1").fetchall():
            raise UserError(
                f"Parquet would round the large integers in {printable(name)}. The file was not written. Cast them, as "
                "in sum(cents)::DECIMAL(38,0)."
            )


def _selects_for_parquet(database: DuckDBPyConnection, statement: str) -> Iterator[str]:
    """Yield the query of each `COPY source TO file` that writes Parquet, in a statement that has no plan."""
    import duckdb

    text = statement.encode()  # the offsets count bytes
    offsets = [offset for offset, kind in duckdb.tokenize(statement) if kind != duckdb.token_type.comment]
    tokens = [(offset, _TOKEN_START.findall(text, offset, offset + len("COPY_"))[0].upper()) for offset in offsets]
    for index, (start, word) in enumerate(tokens):
        if word != b"COPY":
            continue
        *rest, (end, _) = _outside_parentheses([*tokens[index + 1 :], (len(text), b")")])
        to = next((offset for offset, word in rest if word == b"TO"), None)
        if to is None or not _writes_parquet(database, text[start:end].decode()):
            continue
        source = text[rest[0][0] : to].decode()
        columns = next((offset for offset, word in rest[1:] if word == b"(" and offset < to), None)
        if columns is None:  # a table, or a query in parentheses
            yield f"FROM {source}"
        else:
            names = text[columns + 1 : max(offset for offset, _ in tokens if offset < to)].decode()
            yield f"SELECT {names} FROM {text[rest[0][0] : columns].decode()}"  # noqa: S608 -- the user's own SQL


def _outside_parentheses(tokens: list[tuple[int, bytes]]) -> Iterator[tuple[int, bytes]]:
    """Yield the tokens of the current level, including each opening parenthesis, and the parenthesis that ends the level."""
    depth = 0
    for offset, word in tokens:
        if depth == 0:
            yield offset, word
        depth += (word == b"(") - (word == b")")
        if depth < 0:
            return


def _writes_parquet(database: DuckDBPyConnection, copy: str) -> bool:
    [(_, steps)] = database.execute(f"EXPLAIN (FORMAT JSON) {copy}").fetchall()
    return any(node.get("FORMAT") == "PARQUET" for node in _nodes(json.loads(steps)))


def _select_of(database: DuckDBPyConnection, copy: _Node) -> str:
    """Return the SQL of the query whose rows a COPY writes. The plan has only its syntax tree."""
    syntax_tree = {"error": False, "statements": [{"node": copy["copy_info"]["select_statement"]}]}
    [(select,)] = database.execute("SELECT json_deserialize_sql(?)", [json.dumps(syntax_tree)]).fetchall()
    return str(select)
