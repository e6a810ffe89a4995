"""The name of a Django project, which its instances share in the cell."""

from django.conf import settings


def project_name() -> str:
    """Return the first part of the name of the settings module, the same in all processes of a project.

    Two projects whose settings modules have the same name use the same lock for `migrate_once`, and wait for each
    other unless they pass `--lock`. Without `SYNOD_APP` or `--app`, they also share their jobs: if both have a job
    with the same name, a run that one project executes is skipped in the other.
    """
    return str(settings.SETTINGS_MODULE or "django").partition(".")[0]
