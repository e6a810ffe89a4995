"""The commands for znodes send a user who gives them a key to `synod state`."""

import shlex

from click.testing import CliRunner

import synod
from synod.tools.cli._app import app


def test_each_advised_command_does_what_the_user_meant(synod_cell):
    with synod.DistributedSystem(["node1"], synod_cell.hosts):
        for words, printed in (
            ("create 'sku 17' 5", "1 created"),
            ("set 'sku 17' 9", "1 replaced"),
            ("get 'sku 17'", '{"value":9}'),
            ("ls default", '"key":"sku 17"'),
            ("rm 'sku 17'", "1 deleted"),
        ):
            refused = CliRunner().invoke(app, words)
            assert refused.exit_code == 2
            advised = refused.stderr.split("`")[-2].replace("JSON", words[-1])
            assert printed in CliRunner().invoke(app, shlex.split(advised)[1:]).stdout


def test_a_malformed_path_is_not_taken_for_a_key():
    assert "synod state" not in CliRunner().invoke(app, "get /config/").stderr
