"""Each line that a command logs to the journal has its priority, and no other output has a prefix."""

import json
import os
import subprocess
import sys
import tempfile

import pytest

pytestmark = pytest.mark.slow

INSTANCE = "from synod.tools.runner._logging import *; configure_instance('info', access_log=False)"
SETUPS = {
    "replica": "from synod.server import log_to_stderr; log_to_stderr('text', 1)",
    "supervisor": "from synod.tools.runner import configure_supervisor; configure_supervisor(None)",
    "instance": INSTANCE,
    "application": f"{INSTANCE}; logging.basicConfig(); enable_loggers_again(); enable_loggers_again()",
    "cron": "from synod.tools.cli._output import print_error; from synod.tools.guarded import report_job_log; "
    "(reporting := report_job_log(print_error)).__enter__()",
}
RECORDS = """
import logging
log = logging.getLogger("synod.jobs")
log.setLevel("INFO")
log.info("started")
log.warning("slow")
log.error("failed\\nbadly", exc_info=ValueError("why"))
"""


def logged(program: str, *, is_journal: bool = True) -> list[str]:
    """Run a program, and return its stderr. A file stands for the journal's socket."""
    with tempfile.TemporaryFile("w+") as stderr, tempfile.TemporaryFile() as other:
        status = os.fstat((stderr if is_journal else other).fileno())
        variables = os.environ | {"JOURNAL_STREAM": f"{status.st_dev}:{status.st_ino}"}
        subprocess.run([sys.executable, "-c", program], stderr=stderr, env=variables, check=False)
        stderr.seek(0)
        return stderr.read().splitlines()


@pytest.mark.parametrize("process", SETUPS)
def test_each_line_of_a_record_has_one_priority(process: str) -> None:
    lines = logged(SETUPS[process] + RECORDS)
    info, warning, *error = (line.rpartition(">")[0] for line in lines)
    assert (info, warning, set(error)) == ("<6", "<4", {"<3"}), lines
    assert lines[-1].endswith("ValueError: why")


@pytest.mark.parametrize(("is_journal", "prefixes"), [(True, ["<6>", "<4>", "<3>"]), (False, ["", "", ""])])
def test_json_has_a_prefix_only_where_the_journal_removes_it(is_journal: bool, prefixes: list[str]) -> None:
    """A process whose stderr was redirected still inherits `JOURNAL_STREAM`."""
    lines = logged(SETUPS["replica"].replace("text", "json") + RECORDS, is_journal=is_journal)
    assert [line.partition("{")[0] for line in lines] == prefixes
    assert [json.loads(line[len(prefixes[0]) :])["level"] for line in lines] == ["info", "warning", "error"]


@pytest.mark.parametrize(
    ("setup", "logger"),
    [
        ("import flask; api = flask.Flask('shop')", "api.logger"),
        ("logging.getLogger('django').addHandler(logging.StreamHandler())", "logging.getLogger('django.request')"),
    ],
)
def test_the_handler_of_a_framework_gets_priorities(setup: str, logger: str) -> None:
    lines = logged(f"{INSTANCE}; {setup}; enable_loggers_again(); {logger}.error('failed', exc_info=ValueError())")
    assert [line[:3] for line in lines] == ["<3>", "<3>"]


def test_any_command_gives_priorities_to_its_failure_to_warnings_and_to_a_crash() -> None:
    lines = logged("""
import contextlib, logging, sys, warnings
from synod.tools.cli import main
sys.argv = ["synod", "serve", "missing.toml"]
with contextlib.suppress(SystemExit):
    main()
logging.getLogger("synod.client").warning("disconnected")
warnings.warn("outdated")
raise ValueError("why")
""")
    assert lines[0].startswith("<3>synod: ")
    assert [line[:3] for line in lines[1:3]] == ["<4>", "<4>"]
    assert {line[:3] for line in lines[-3:]} == {"<3>"}
