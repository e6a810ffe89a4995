"""The Django application `synod.django`: commands for a project that runs in several copies.

    INSTALLED_APPS += ["synod.django"]

    python manage.py migrate_once   # in the entry point of every copy: one of them migrates the database
    python manage.py synod_jobs     # runs the jobs of the project; start as many as you like

It has no models, and starts nothing by itself. The cell is the one that `SYNOD_CELL` names, in the environment or in
`settings.py`, or else that of `client.toml`. The commands are in `_migrate_once` and `_synod_jobs`; Django finds
them by the modules in `management/commands`.
"""

from __future__ import annotations

__all__: list[str] = []
