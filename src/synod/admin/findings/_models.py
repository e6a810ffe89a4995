"""Findings about stored records that do not fit the model of a table or a view."""

import shlex
from collections.abc import Sequence

from ._coverage import located
from ._finding import Document, Finding, Sentence


def model_findings(rows: Sequence[Document]) -> list[Finding]:
    """Return a finding for each model that has an example of such a record."""
    return [located(_finding(row), row) for row in rows]


def _finding(row: Document) -> Finding:
    name, template = row["name"], row["template"]
    command = shlex.join(("synod", "state", name))
    check = f"{command} --check" + " --database URL" * (row["store"] != "cell")
    example: Sentence = ["The record {0} does not fit {1}: {2}", row["key"][:200], row["model"], row["reason"]]
    cure: Sentence = ["Give a new field a default, keep the old name or type, or repair the records."]
    if row["is_refused"]:
        return Finding(
            "warning",
            "state-release-refused",
            f"{name}:{template}",
            ["A release of {0} was refused, because records of {1} do not fit it", name, template],
            [example],
            [
                cure,
                ["List them with `{0}`.", f"{check} --app MODULE:APP"],
                ["If the release converts them itself, allow it with `{0}`.", f"{command} --accept-release"],
            ],
        )
    if row.get("is_changed"):
        return Finding(
            "warning",
            "state-model-changes-values",
            f"{name}:{template}:{row['model']}",
            ["Records of {0} in {1} load with other values than are stored", template, name],
            [
                ["In the record {0}, {1}.", row["key"][:200], row["reason"]],
                ["Queries and unique values can miss such records."],
            ],
            [
                ["Store them as the model shows them with Table.migrate, as in `{0}`.", "members.blocking.migrate()"],
                ["If a value still changes at each load, correct its validator."],
                ["List them with `{0}`.", f"{check} --app MODULE:APP"],
            ],
        )
    if row.get("is_rename"):
        return Finding(
            "warning",
            "state-model-misfit",
            f"{name}:{template}:{row['model']}",
            ["A field of {0} in {1} may have been renamed, and shows its default", template, name],
            [example],
            [
                ["If you renamed the field, give it its old name as an alias, or move the values with Table.migrate."],
                ["Otherwise, remove the old field with Table.migrate."],
            ],
        )
    return Finding(
        "warning",
        "state-model-misfit",
        f"{name}:{template}:{row['model']}",
        ["Records of {0} in {1} do not fit their model", template, name],
        [example, ["Requests that load such a record fail."] if row["is_table"] else ["Lists omit such records."]],
        [cure, ["List them with `{0}`.", check]],
    )
