"""`manage.py migrate_once`."""

from synod.django._migrate_once import MigrateOnce as Command

__all__ = ["Command"]
