"""The Django application `synod.django`: management commands for a project that runs as several instances.

    INSTALLED_APPS += ["synod.django"]

    python manage.py migrate_once   # in the entry point of every instance: one of them migrates the database
    python manage.py synod_jobs     # runs the jobs of the project; start as many as you like

It has no models, and starts nothing automatically. The cell is the one that `SYNOD_CELL` specifies, in the environment
or in `settings.py`, or else the one in `client.toml`. The commands are implemented in `_migrate_once` and
`_synod_jobs`; Django finds them through the modules in `management/commands`.

The module `sessions` is a session engine, which also works without this application.

The package is not in `integrations`, because Django finds an application by its folder.
"""

__all__: list[str] = []
