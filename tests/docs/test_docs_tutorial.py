"""Every block of the tutorial works as written, in its order."""

from pathlib import Path

import pytest

from deploy.deploy_scenarios import output_of


@pytest.mark.slow
@pytest.mark.requires("namespaces")
@pytest.mark.timeout(600)
def test_a_reader_builds_tests_and_crashes_the_bank(tmp_path_factory: pytest.TempPathFactory) -> None:
    output_of(Path(__file__).with_name("paste_tutorial.py"), tmp_path_factory.mktemp("bank"))
