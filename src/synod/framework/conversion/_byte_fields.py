"""Chooses a form for each field with bytes, because a pydantic class decides how it reads them.

`Base64Bytes`, `val_json_bytes` and validators decode a stored text, and a serializer may write text that nothing decodes. So a
field tries its spellings in turn until its bytes come back. Text comes first, since stored records and their indexes have that form.
"""

# ruff: noqa: ANN401 -- a value can have any type

import contextlib
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from ._bytes import Binary
from ._dump import DumpedModel, Mismatch, Utf8, are_plain, dump, serialize_field


class ByteField:
    """One field of a class, in all records of a form. Its methods change those records."""

    def __init__(self, owner: type, key: str, name: str, records: list[DumpedModel]) -> None:
        self.owner, self.key, self.name = owner, key, name
        self._plain = [(record, record[key]) for record in records]
        is_binary = any(isinstance(part, Binary) for _, form in self._plain for part in _bytes_in(form))
        first = [self._serialized, self._unchanged] if is_binary else [self._unchanged, self._serialized]
        self._spellings: list[Callable[[DumpedModel, Any], Any]] = [
            *first,
            self._as_objects,
            self._encoded,
            self._unchanged,
        ]
        self.try_next()

    def try_next(self) -> bool:
        """Write the next spelling, and return whether there was one. The plain form remains if none has helped."""
        if not self._spellings:
            return False
        spell = self._spellings.pop(0)
        for record, form in self._plain:
            record[self.key] = spell(record, form)
        return True

    def _unchanged(self, _record: DumpedModel, form: Any) -> Any:
        return form

    def _serialized(self, record: DumpedModel, form: Any) -> Any:
        return record[self.key] if serialize_field(record, self.key, self.name) else form

    def _encoded(self, record: DumpedModel, form: Any) -> Any:
        """Apply the field's own encoding, as of `Base64Bytes`, without that of `ser_json_bytes`."""
        with contextlib.suppress(AttributeError, KeyError, TypeError, ValueError):
            serializer = record.source.__pydantic_serializer__
            form = dump(
                serializer.to_python(record.source, include={self.name}, by_alias=False, warnings=False)[self.name]
            )
        return self._as_objects(record, form)

    def _as_objects(self, record: DumpedModel, form: Any) -> Any:
        if isinstance(form, Utf8):
            return Binary.of(form.encode())
        if type(form) is dict:
            return {key: self._as_objects(record, item) for key, item in form.items()}
        return type(form)(self._as_objects(record, item) for item in form) if isinstance(form, list) else form


def byte_fields(records: Iterable[DumpedModel]) -> list[ByteField]:
    """Return the fields of pydantic classes and dataclasses that hold bytes, each in its first spelling."""
    found: dict[tuple[type, str, str], list[DumpedModel]] = {}
    for record in records:
        for key, names in record.spellings.items():
            if any(True for _ in _bytes_in(record.get(key))):
                found.setdefault((type(record.source), key, names[-1]), []).append(record)
    return [ByteField(*field, owners) for field, owners in found.items()]


def undo_serializers(records: Iterable[DumpedModel]) -> None:
    """Give each field with bytes its plain form again, from which `ByteField` starts."""
    for record in records:
        for key, names in record.spellings.items():
            with contextlib.suppress(Mismatch):
                form = dump(getattr(record.source, names[-1], None))
                if any(True for _ in _bytes_in(form)):
                    record[key] = form


def _bytes_in(form: object) -> Iterator[Utf8 | Binary]:
    """Yield the forms of bytes in a field, apart from those in nested models."""
    if isinstance(form, Utf8 | Binary):
        yield form
    elif isinstance(form, list) or type(form) is dict:
        items = form.values() if isinstance(form, dict) else form
        if not are_plain(items):
            for item in items:
                yield from _bytes_in(item)
