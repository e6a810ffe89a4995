"""A session engine that stores Django's sessions in a table of the project's `synod.Service`.

    SESSION_ENGINE = "synod.django.sessions"

The service declares that table when it sees this setting. `framework.service._django_sessions` has the records.

Other requests may save a session between its load and its save. So a save is a three-way merge of the data that this request
began with, the data that it has now, and the stored data. For each member, the last write wins.
"""

from datetime import datetime, timedelta
from importlib import import_module
from typing import Any, Final, NamedTuple

from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.utils import timezone
from django.utils.module_loading import import_string

from synod.client._internal import agreed_time
from synod.framework.service._internal import DjangoSession, SessionTable, session_table
from synod.framework.tables import DeferredChange
from synod.runtime.libraries import private_imports, require, require_fields

with private_imports("django"):
    from django.contrib.sessions.backends.base import CreateError, SessionBase, UpdateError
    from django.contrib.sessions.exceptions import SessionInterrupted

__all__ = ["SessionStore"]

# Without `_session_key`, an unknown key would not be dropped, and a client could choose its own.
require("django", SessionBase, "_get_session", "_get_new_session_key")
require_fields("django", SessionBase, "_session_key", "_session_cache")

_EXPIRY: Final = "_session_expiry"
"""The member in which Django keeps the argument of `set_expiry`."""


class _Version(NamedTuple):
    """A session's data as a request has loaded it, or has saved it with `change`."""

    data: str
    change: DeferredChange | None = None


class SessionStore(SessionBase):
    """A Django session in a table. It has the methods of Django's other session engines, including the async ones.

    Its record is deleted when the session expires, so `clearsessions` has nothing to do. The table has only a hash of
    the session key. A method that needs the table raises `ImproperlyConfigured` if no `synod.Service` wraps the project.

    Requests may use one session concurrently:

    - If another request only renews the expiry, as with `SESSION_SAVE_EVERY_REQUEST`, no view runs again.
    - If another request changes the session first, a write request that has used a table or a transaction function runs again.
      Any other request runs once, and saves only the members that it has changed.
    - If a logout overtakes a request, the session stays deleted. A write request that has used a table runs again without it.
      Any other request that saves it gets 400.
    - If two write requests call `cycle_key`, as in a double login, both succeed. The later request gets a new session with only
      its own changes. As in Django's own engines, so does such a request that a logout has overtaken.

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
        self._versions: list[_Version] = []
        self._assigned: set[str] = set()

    def __setitem__(self, key: str, value: object) -> None:
        """Assign a member. That counts as a write even if the value is the same."""
        super().__setitem__(key, value)
        self._assigned.add(key)

    def update(self, dict_: Any) -> None:  # noqa: ANN401 -- what `dict.update` takes
        """Assign several members.

        Args:
            dict_: Their names and values.
        """
        super().update(members := dict(dict_))
        self._assigned.update(members)

    async def aset(self, key: str, value: object) -> None:
        """Assign a member in an async view.

        Args:
            key: Its name.
            value: Its value.
        """
        await self.aupdate({key: value})

    async def aupdate(self, dict_: Any) -> None:  # noqa: ANN401 -- what `dict.update` takes
        """Assign several members in an async view.

        Args:
            dict_: Their names and values.
        """
        await sync_to_async(self.update)(dict_)

    def load(self) -> dict[str, Any]:
        """Read the session. An unknown or expired key is dropped, so that a client cannot choose its own key.

        Returns:
            The session's data, or an empty dict.
        """
        data = None if self.session_key is None else _table().load(self.session_key, self._contents_of)
        if data is None:
            self._session_key = None
            return {}
        if not hasattr(self, "_session_cache"):  # otherwise Django keeps the data that it has
            self._versions = [_Version(data)]
        session: dict[str, Any] = self.decode(data)
        return session

    def exists(self, session_key: str | None) -> bool:
        """Check for a session.

        Args:
            session_key: Its key.

        Returns:
            Whether the session is stored, and has not expired.
        """
        return session_key is not None and _table().load(session_key, bool) is not None

    def create(self) -> None:
        """Store the session under a new key."""
        self._get_session(no_load=True)
        while not self._add(key := self._get_new_session_key()):
            pass
        self._session_key, self.modified = key, True

    def save(self, must_create: bool = False) -> None:
        """Store the session's data and its expiry. A session without a valid key gets a new one.

        Only the members that were assigned or changed since the load are written, so other requests keep their changes to the rest.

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
            if not self._add(self.session_key):
                raise CreateError
        elif not self._update(self.session_key, new_key=self.session_key):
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

        If another request has deleted the old key, as a second login does, a write request continues with a new session
        that has only its own changes.

        Raises:
            SessionInterrupted: Outside a transaction, the session was deleted after it was loaded. Django responds with 400.
        """
        self._get_session()
        if self.session_key is None:
            self.create()
        elif self._update(self.session_key, new_key=(key := self._get_new_session_key())):
            self._session_key, self.modified = key, True
        else:
            raise SessionInterrupted("The session was deleted during this request, perhaps by a logout.")

    async def acycle_key(self) -> None:
        """Run `SessionStore.cycle_key` in a thread."""
        await sync_to_async(self.cycle_key)()

    @classmethod
    def clear_expired(cls) -> None:
        """Do nothing, because the table deletes expired sessions by itself."""

    def _expires_at(self) -> datetime:
        """Count a session's age from the cell's time if this machine's clock is wrong."""
        error = timedelta(milliseconds=agreed_time.error_ms())
        date: datetime = self.get_expiry_date(modification=timezone.now() - error) if error else self.get_expiry_date()
        return date

    def _add(self, session_key: str) -> bool:
        data = self.encode(self._get_session())
        if _table().create(session_key, DjangoSession.of(session_key, data, self._expires_at())) is None:
            return False
        self._versions, self._assigned = [_Version(data)], set()
        return True

    def _update(self, session_key: str, *, new_key: str) -> bool:
        table, ours, expires_at = _table(), self.encode(self._get_session()), self._expires_at()
        if not self._versions:  # `clear` does not load the session
            if (loaded := table.load(session_key, self._contents_of)) is None:
                return False
            self._versions = [_Version(loaded)]
        versions = [version for version in self._versions if not (version.change and version.change.is_rolled_back)]
        base, own = versions[-1].data, self.decode(ours)
        changed, removed = self._differences(base=self.decode(base), ours=own)
        changed |= {name: own[name] for name in own if name in self._assigned}
        may_start_anew = new_key != session_key and table.is_in_transaction

        def revise(stored: DjangoSession | None) -> DjangoSession | None:
            if stored is None and not may_start_anew:
                return None
            if stored is not None and stored.data == base:
                return DjangoSession.of(new_key, ours, expires_at)
            theirs = self.decode(stored.data) if stored else {}
            merged = {name: value for name, value in theirs.items() if name not in removed} | changed
            if stored is not None and merged.get(_EXPIRY) != own.get(_EXPIRY):  # another request has set the expiry
                return DjangoSession.of(new_key, self.encode(merged), stored.expires_at)
            return DjangoSession.of(new_key, self.encode(merged), expires_at)

        if (change := table.update(session_key, revise, new_key=new_key)) is None:
            return False
        self._versions = [_Version(ours)] if change.is_saved else [*versions, _Version(ours, change)]
        if change.is_saved:
            self._assigned = set()
        return True

    def _differences(self, *, base: dict[str, Any], ours: dict[str, Any]) -> tuple[dict[str, Any], set[str]]:
        """Return the members that `ours` has added or changed, and the names of those that it has removed."""
        changed = {name: ours[name] for name in ours if self._serialize(ours, name) != self._serialize(base, name)}
        return changed, base.keys() - ours.keys()

    def _contents_of(self, data: str) -> object:
        """Return what a renewal leaves unchanged. It changes the time in the signature, and perhaps the expiry."""
        session = self.decode(data)
        session.pop(_EXPIRY, None)
        return self.serializer().dumps(session)

    def _serialize(self, session: dict[str, Any], name: str) -> bytes | None:
        """Return a member in a form to compare, or None if it is absent. `==` would confuse 1 and True, and fail for NaN."""
        return self.serializer().dumps({name: session[name]}) if name in session else None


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
