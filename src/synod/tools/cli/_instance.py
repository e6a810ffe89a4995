"""`synod instance`, the hidden command by which `synod run` starts an instance.

The supervisor of the previous release starts this command after an upgrade, so its name and its options must stay.
"""

from typing import Any

import click

from synod.tools.runner import InstanceOptions, run_instance

from ._options import Command, option
from ._run import instance_options


@click.command("instance", cls=Command, hidden=True)
@instance_options
@option("--fd", type=int, required=True, about="the listening socket")
def instance(*, fd: int, **passed: Any) -> None:  # noqa: ANN401 -- the values of `instance_options`
    """Run one instance for `synod run`."""
    raise SystemExit(run_instance(InstanceOptions(**passed), socket_fd=fd))
