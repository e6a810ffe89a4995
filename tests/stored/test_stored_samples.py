"""What any release has stored opens whole in the working tree."""

import re

import pytest

from stored.archives import ROOT, SAMPLES, check_sample, subject_of, version_of
from stored.sample import number_of

SERVERS = ("postgres", "zookeeper")
ARCHIVES = sorted(SAMPLES.glob("*/*.tar.xz"), key=lambda archive: (subject_of(archive), number_of(version_of(archive))))


def case_of(archive):
    marks = [pytest.mark.requires(server) for server in SERVERS if subject_of(archive).endswith(f"_{server}")]
    return pytest.param(archive, id=f"{subject_of(archive)}-{version_of(archive)}", marks=marks)


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("archive", [case_of(archive) for archive in ARCHIVES])
def test_a_sample_opens(archive):
    check_sample(archive)


def test_every_subject_has_a_sample():
    """Otherwise none of its checks would run."""
    subjects = {module.stem for module in SAMPLES.with_name("kinds").glob("[a-z]*.py")}
    assert subjects == set(map(subject_of, ARCHIVES))


def test_the_samples_that_guarantees_and_mutants_name_exist():
    """The gate would silently skip a case that does not exist."""
    files = [ROOT / "tests" / "evidence.toml", *(ROOT / "tests" / "mutants").glob("*.toml")]
    named = {case for file in files for case in re.findall(r"test_a_sample_opens\[(.+?)\]", file.read_text())}
    assert named
    assert named - {case_of(archive).id for archive in ARCHIVES} == set()
