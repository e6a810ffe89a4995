"""The paths of the service registry."""

from typing import Final

from synod.base import SERVICES_PATH, UserError

SERVICES: Final = SERVICES_PATH

_NOT_IN_HOSTS: Final = frozenset('#%/:<>?@[]^|{}`"\\')
"""Characters that end the host of a URL, or are not allowed in it [RFC 3986 s3.2.2]."""


def new_service_path(service: str) -> str:
    """The path at which a new instance registers. Clients reach the service as `synod://SERVICE/`.

    Raises:
        UserError: the name is not valid for a service, or not valid as the host of a URL.
    """
    path = service_path(service)
    if any(character in _NOT_IN_HOSTS or character.isspace() for character in service):
        raise UserError(
            f"{service!r} is not valid as the name of a service, because URLs cannot contain it. Use letters, "
            f"digits, dots and dashes."
        )
    return path


def service_path(service: str) -> str:
    """The path below which the instances of a service are registered.

    Raises:
        UserError: the name is not valid for a service.
    """
    if (
        not isinstance(service, str)
        or not service
        or service.strip(".") == ""
        or not service.isprintable()
        or "/" in service
    ):
        raise UserError(f"{service!r} is not valid as the name of a service: use letters, digits, dots and dashes")
    return f"{SERVICES}/{service}"
