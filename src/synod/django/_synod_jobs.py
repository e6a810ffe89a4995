"""`manage.py synod_jobs`: run the jobs of a Django project, in any number of processes.

The jobs are the decorated functions in the module `jobs` of each installed application. They run in a dedicated
process, because WSGI servers start and stop their workers at any time.
"""

from collections.abc import Callable, Iterator
from importlib import import_module
from typing import Any

from django.apps import apps
from django.conf import settings
from django.core.management.base import BaseCommand, CommandError, CommandParser
from django.utils.module_loading import module_has_submodule

from synod.base import SynodError
from synod.framework.jobs import COMMON_APP_NAMES, Jobs, jobs_in

from ._project import project_name


class SynodJobs(BaseCommand):
    """The management command `synod_jobs`."""

    help = "Runs the jobs in each installed application's jobs.py. Start it on any number of hosts."

    def add_arguments(self, parser: CommandParser) -> None:
        """Add the options."""
        parser.add_argument(
            "--app",
            help="The project's name in the cell (default: the SYNOD_APP setting, or the package of the settings "
            "module).",
        )
        parser.add_argument(
            "--grace",
            type=float,
            default=10.0,
            help="Seconds that running jobs get to finish at shutdown (default: %(default)g).",
        )

    def handle(self, *_: object, **options: Any) -> None:  # noqa: ANN401 -- as Django passes them
        """Run the jobs until SIGTERM or Ctrl-C."""
        functions = dict.fromkeys(_marked())  # an application may import jobs of another one
        if not functions:
            raise CommandError(
                "no application has jobs. Decorate a function in an installed application's jobs.py with "
                "`@synod.cron(...)`."
            )
        chosen = options["app"] or getattr(settings, "SYNOD_APP", None)
        app = chosen or project_name()
        if app in COMMON_APP_NAMES and not chosen:
            raise CommandError(
                f"many projects have their settings in {app!r}, and projects with the same name in one cell share "
                "their jobs. No job was started. Give this project a unique name with --app, or with SYNOD_APP = "
                "'shop' in its settings."
            )
        try:
            Jobs(app, *functions, grace=options["grace"]).run()
        except SynodError as error:
            raise CommandError(str(error)) from error


def _marked() -> Iterator[Callable[..., Any]]:
    """Find the marked functions. Other libraries may have modules with the same name."""
    for config in apps.get_app_configs():
        if module_has_submodule(config.module, "jobs"):
            yield from jobs_in(import_module(f"{config.name}.jobs"))
