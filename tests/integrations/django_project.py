"""A Django project in one file, with three migrations that write to a ledger; started as `manage.py` would be.

    python -m integrations.django_project DIRECTORY COMMAND...

`hang` in the directory makes the second migration wait until its process is killed. `lose` makes it lose its session.
"""

import os
import sys
import threading
import time
import types
from pathlib import Path
from typing import Any

import django
from django.apps import AppConfig
from django.conf import settings
from django.core.management import execute_from_command_line
from django.db import migrations
from django.db.models.signals import post_migrate

from synod.client.blocking import _cell as _blocking

DIRECTORY = Path()


def note(*words: object) -> None:
    """Append a line with the process id."""
    with (DIRECTORY / "ledger").open("a") as ledger:
        ledger.write(" ".join(map(str, (os.getpid(), *words))) + "\n")


def second(*_: object) -> None:
    """What the second migration does."""
    note("begins 0002")
    if (DIRECTORY / "hang").exists():
        threading.Event().wait()
    if (DIRECTORY / "lose").exists():
        [client] = _blocking._open
        (DIRECTORY / "session").write_text(str(client.session_id))
        while client.cell._leases:  # until the test has ended the session, and the client has heard of it
            time.sleep(0.001)


def migration(name: str, after: str | None, work: Any) -> None:
    """Put a migration where Django looks for it."""
    module = types.ModuleType(f"shop.migrations.{name}")
    module.Migration = type(  # type: ignore[attr-defined]
        "Migration",
        (migrations.Migration,),
        {"dependencies": [("shop", after)] if after else [], "operations": [migrations.RunPython(work)]},
    )
    sys.modules[module.__name__] = module


JOBS = """
import __main__, synod
from django.db import connection

@synod.every(1)
def report(run):
    with connection.cursor() as cursor:
        cursor.execute("SELECT 1")
    __main__.note("report", run.due.timestamp())
"""


class ShopConfig(AppConfig):
    """The project's only application."""

    name = "shop"

    def ready(self) -> None:
        """Django calls this at the start."""
        post_migrate.connect(lambda **_: note("post_migrate"), sender=self, weak=False)


def make(directory: Path) -> None:
    """Configure Django."""
    global DIRECTORY
    DIRECTORY = directory
    package = directory / "shop" / "migrations"
    package.mkdir(parents=True, exist_ok=True)
    for path in ("shop/__init__.py", "shop/models.py", "shop/migrations/__init__.py"):
        (directory / path).touch()
    for name in ("0001_first", "0002_second", "0003_third"):
        (package / f"{name}.py").touch()  # Django lists the files, and imports what is loaded already
    (directory / "shop" / "jobs.py").write_text(JOBS)
    sys.path.insert(0, str(directory))
    migration("0001_first", None, lambda *_: note("begins 0001"))
    migration("0002_second", "0001_first", second)
    migration("0003_third", "0002_second", lambda *_: note("begins 0003"))
    sys.modules["shop_apps"] = module = types.ModuleType("shop_apps")
    module.ShopConfig = ShopConfig  # type: ignore[attr-defined]
    settings.configure(
        INSTALLED_APPS=["synod.django", "shop_apps.ShopConfig"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": str(directory / "db.sqlite3")}},
        USE_TZ=True,
    )
    django.setup()


if __name__ == "__main__":
    make(Path(sys.argv[1]))
    execute_from_command_line(["manage.py", *sys.argv[2:]])
