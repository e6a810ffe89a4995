"""The name of a Django project, which its instances share in the cell."""

from __future__ import annotations

from django.conf import settings


def project_name() -> str:
    """Return the first part of the name of the settings module, the same in all processes of a project."""
    return str(settings.SETTINGS_MODULE or "django").partition(".")[0]
