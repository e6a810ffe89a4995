"""A session engine that stores Django's sessions in a table of the project's `synod.Service`.

    SESSION_ENGINE = "synod.django.sessions"

The service declares that table when it sees this setting. `framework.service._django_sessions` has the records.
"""

from __future__ import annotations

from importlib import import_module
from typing import Any

from asgiref.sync import sync_to_async
from django.conf import settings
from django.contrib.sessions.backends.base import CreateError, SessionBase, UpdateError
from django.contrib.sessions.exceptions import SessionInterrupted
from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import import_string

from synod.framework.service._internal import DjangoSession, SessionTable, session_table

__all__ = ["SessionStore"]


class SessionStore(SessionBase):
    """A Django session in a table. It has the methods of Django's other session engines, including the async ones.

    Its record is deleted when the session expires, so `clearsessions` has nothing to do. The table has only a hash of
    the session key. A method that needs the table raises `ImproperlyConfigured` if no `synod.Service` wraps the project.

    Example:
        ```python
        # settings.py
        SESSION_ENGINE = "synod.django.sessions"
        ```

    Args:
        session_key: The key of an existing session. By default, the first save creates a session.
    """

    _session_key: str | None

    def __init__(self, session_key: str | None = None) -> None:
        super().__init__(session_key)

    def load(self) -> dict[str, Any]:
        """Read the session. An unknown or expired key is dropped, so that a client cannot choose its own key.

        Returns:
            The session's data, or an empty dict.
        """
        data = None if self.session_key is None else _table().load(self.session_key)
        if data is None:
            self._session_key = None
            return {}
        session: dict[str, Any] = self.decode(data)
        return session

    def exists(self, session_key: str | None) -> bool:
        """Check for a session.

        Args:
            session_key: Its key.

        Returns:
            Whether the session is stored, and has not expired.
        """
        return session_key is not None and _table().load(session_key) is not None

    def create(self) -> None:
        """Store the session under a new key."""
        self._get_session(no_load=True)
        while not _table().create(self._record(key := self._get_new_session_key())):
            pass
        self._session_key, self.modified = key, True

    def save(self, must_create: bool = False) -> None:
        """Store the session's data and its expiry. A session without a valid key gets a new one.

        Args:
            must_create: Whether to create a session under the current key, instead of updating one.

        Raises:
            CreateError: `must_create` is true, and the key is in use.
            UpdateError: The session was deleted after it was loaded, as by a logout in another request.
        """
        self._get_session(no_load=must_create)  # first, because it drops an unknown key
        if self.session_key is None:
            self.create()
        elif must_create:
            if not _table().create(self._record(self.session_key)):
                raise CreateError
        elif not _table().update(self._record(self.session_key)):
            raise UpdateError

    def delete(self, session_key: str | None = None) -> None:
        """Delete a session, if it exists.

        Args:
            session_key: Its key. The default is the key of this session.
        """
        if (key := self.session_key if session_key is None else session_key) is not None:
            _table().delete(key)

    def cycle_key(self) -> None:
        """Move the session's data to a new key, and delete the old key, in one transaction.

        Raises:
            SessionInterrupted: The session was deleted after it was loaded. Django responds with 400.
        """
        self._get_session()
        if self.session_key is None:
            self.create()
        elif _table().move(self.session_key, self._record(key := self._get_new_session_key())):
            self._session_key, self.modified = key, True
        else:
            raise SessionInterrupted("The session was deleted during this request, perhaps by a logout.")

    async def acycle_key(self) -> None:
        """Run `SessionStore.cycle_key` in a thread."""
        await sync_to_async(self.cycle_key)()

    @classmethod
    def clear_expired(cls) -> None:
        """Do nothing, because the table deletes expired sessions by itself."""

    def _record(self, session_key: str) -> DjangoSession:
        return DjangoSession.of(session_key, self.encode(self._get_session()), self.get_expiry_date())


def _table() -> SessionTable:
    if (table := session_table()) is None:
        _import_service()
        table = session_table()
    if table is None:
        raise ImproperlyConfigured(
            'SESSION_ENGINE is "synod.django.sessions", but no synod.Service has this Django project as its application. '
            'Create one with `app = synod.Service("NAME", get_asgi_application)`, serve it with `synod run`, and name it '
            'in settings.py, as in ASGI_APPLICATION = "library.service.app". Set SESSION_ENGINE there too, not later.'
        )
    return table


def _import_service() -> None:
    """A management command or a test may use a session before anything has imported the service."""
    if name := getattr(settings, "ASGI_APPLICATION", None):
        import_string(name)
    if isinstance(name := getattr(settings, "ROOT_URLCONF", None), str):
        import_module(name)
