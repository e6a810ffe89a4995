"""What any release has stored opens whole in the working tree."""

import pytest

from stored.archives import SAMPLES, check_sample, subject_of, version_of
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
