"""Tells Django the name of the application; its own guess would be `django`."""

from types import ModuleType
from typing import Final

from django.apps import AppConfig

from ._settings import export_settings


class SynodConfig(AppConfig):
    """The application `synod.django`."""

    name: Final = "synod.django"
    label: Final = "synod"
    verbose_name: Final = "synod"

    def __init__(self, app_name: str, app_module: ModuleType | None) -> None:
        super().__init__(app_name, app_module)
        export_settings()  # not in `ready`: the models and the `ready` of other applications may already use the cell
