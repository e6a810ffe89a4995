"""The references of config keys, exceptions, findings and metrics, from their definitions."""

import importlib
import inspect
import json

import synod
from synod.admin.findings._kinds import KINDS, NOTES
from synod.server import CONFIG_HELP, config_keys
from synod.server._metrics import FAMILIES, LABELS
from synod.telemetry._metrics import ATTRIBUTES, METRICS

from .markup import code, document, entries, prose, table

_PACKAGES = ("", ".base", ".client", ".recipes", ".jobs", ".service", ".balance", ".settings", ".stores")
"""An exception is listed under the first of these packages that exports it."""


def config() -> str:
    """Return every key of a replica's config."""
    values = {
        key: f" Default: `{json.dumps(default)}`." + _values(default, allowed)
        for key, (default, allowed) in config_keys().items()
    }
    blocks = []
    for title, keys in CONFIG_HELP.items():
        rows = [(code(key.split(", ")), meaning + values.get(key, "")) for key, meaning in keys.items()]
        blocks += [f"## {title}", table(["Key", "Meaning"], rows)]
    return document(blocks)


def _values(default: object, allowed: str) -> str:
    """The values that a key allows, unless its default shows that it is a switch."""
    return "" if isinstance(default, bool) else f" Values: {allowed.partition(';')[0]}."


def errors() -> str:
    """Return every public exception, grouped by what it says about the operation."""
    names: dict[type, str] = {}
    for package in (importlib.import_module(f"synod{name}") for name in _PACKAGES):
        for name in package.__all__:
            if inspect.isclass(found := getattr(package, name)) and issubclass(found, Exception):
                names.setdefault(found, f"{package.__name__}.{name}")
    blocks = []
    for title, base in (
        ("Mistakes in your code or configuration", synod.UserError),
        ("The operation was not applied", synod.NotApplied),
        ("The outcome is unknown", synod.OutcomeUnknown),
        ("Other exceptions", Exception),
    ):
        found = [error for error in names if issubclass(error, base)]
        blocks += [f"### {title}", entries((f"`{names.pop(error)}`", _summary(error)) for error in found)]
    return document(["## All exceptions", *blocks])


def _summary(error: type) -> str:
    """The first paragraph of the docstring."""
    return inspect.cleandoc(error.__doc__).partition("\n\n")[0]


def findings() -> str:
    """Return every kind of finding, by check."""
    blocks = ["## All findings"]
    for check, kinds in KINDS.items():
        blocks += [f"### {check.title()}", prose(NOTES.get(check, ""))]
        blocks.append(entries((f"`{id_}` ({' or '.join(kind.levels)})", kind.meaning) for id_, kind in kinds.items()))
    return document(blocks)


def metrics() -> str:
    """Return every metric of a replica and of an application."""
    replica = [
        (f"`{name}{'_total' if kind == 'counter' else ''}`", kind, f"{what}. {LABELS.get(name, '')}")
        for name, (kind, what) in FAMILIES.items()
    ]
    application = [
        (f"`synod.{name}`", metric.kind, code(metric.attributes), metric.what) for name, metric in METRICS.items()
    ]
    return document(
        [
            "## All Prometheus metrics",
            table(["Name", "Type", "Description and labels"], replica),
            "## All OpenTelemetry metrics",
            table(["Name", "Type", "Attributes", "Description"], application),
            table(["Attribute", "Value"], [(f"`{name}`", value) for name, value in ATTRIBUTES.items()]),
        ]
    )
