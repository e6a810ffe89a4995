"""`synod replay`: run a replica's recorded inputs through the core again, and compare the outputs."""

import click

from synod.tools.common import recording_at
lazy from synod.server import replay_command

from ._options import Command, argument, json_option


@click.command(cls=Command)
@argument("file", "FILE", "a recording-*.synodrec file, or a data directory for its newest recording")
@json_option
def replay(file: str, as_json: bool) -> None:
    """Replay a replica's recording, and compare outputs.

    To turn recording on, pass `--set recorder.bytes=1000000000` to `synod run`, `synod up` or `synod serve`.

    Example: synod replay synod-data/replica-1/data/recording-00000001.synodrec
    """
    raise SystemExit(replay_command(recording_at(file), json_output=as_json))
