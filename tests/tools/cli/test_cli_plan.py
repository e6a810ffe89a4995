"""`synod plan` as it is typed."""

import json
import re
import shlex
from pathlib import Path

import pytest

from _cells import synod


def test_a_plan_is_printed_and_as_json_has_the_same_figures():
    """The example of the help text, in both forms."""
    typed = ["plan", "--sites", "A,B,C", "--rtt", "A-B=10,A-C=40,B-C=36", "--machine-fails", "30d", "--repair", "30m"]
    said = synod(*typed)
    assert said.returncode == 0, said.stderr
    assert "46 seconds per year" in said.stdout
    assert "compiled build" in said.stdout
    document = json.loads(synod(*typed, "--json").stdout)
    assert document["leader"] == "B"
    assert [site["write_ms"] for site in document["sites"]] == [20, 10, 46]
    assert document["availability"]["down_s_per_year"] == pytest.approx(46, abs=1)


@pytest.mark.parametrize(
    ("typed", "sentence"),
    [
        (["--sites", "A,B"], "A-B"),
        (["--sites", "A,B", "--rtt", "A-B"], "SITE-SITE=MILLISECONDS"),
        (["--sites", "A,B", "--rtt", "A-B=fast"], "milliseconds after the `=`"),
        (["--hold", "1s"], "both --hold and --wanted"),
        (["--survive", "9"], "survive must be 0 to 3"),
        (["--repair", "5x"], "'5x' is not a duration"),
        (["--repair", "20ms"], "0.02 is not in the range"),
    ],
)
def test_a_mistake_is_a_usage_error(typed, sentence):
    """Exit code 2, and a sentence that says what is wrong."""
    said = synod("plan", *typed)
    assert (said.returncode, said.stdout) == (2, "")
    assert sentence in said.stderr


def test_a_time_may_be_a_part_of_its_unit():
    """The limits of an option hold for the time, and not for the number before the unit."""
    typed = ["--repair", "0.5h", "--hold", "20ms", "--wanted", "1", "--json"]
    needs = json.loads(synod("plan", *typed).stdout)["needs"]
    assert (needs["repaired_in_s"], needs["lock"]["hold_s"]) == (1_800, 0.02)


def test_names_of_sites_may_contain_dashes():
    """As the names of clouds' regions do."""
    said = synod("plan", "--sites", "eu-west-1,eu-west-2", "--rtt", "eu-west-1-eu-west-2=9", "--json")
    assert json.loads(said.stdout)["needs"]["round_trips_ms"]["eu-west-1-eu-west-2"] == 9


def test_the_guide_shows_what_the_command_prints():
    """The example of the guide, as it stands."""
    guide = (Path(__file__).parents[3] / "docs" / "operations" / "grow.md").read_text()
    typed, printed = re.findall(r"```sh\n(synod plan .*?)\n```\n\n```text\n(.*?)```", guide, re.DOTALL)[0]
    assert synod(*shlex.split(typed)[1:]).stdout.startswith(printed.removesuffix("...\n"))
