"""Loads the core of a frozen release into this process, so that a simulated machine can run it.

The release becomes a second package, such as `synod_0_2_0`, whose imports are renamed. Its logic stays as it was released. Only
the errors and disk jobs that the simulator tells apart by their class are today's, and methods get today's names.
"""

from __future__ import annotations

import dataclasses
import functools
import importlib
import importlib.abc
import importlib.machinery
import importlib.util
import re
import sys
from collections.abc import Sequence
from types import CodeType, ModuleType, SimpleNamespace
from typing import Any

from releases import LEVELS, unpacked
from synod import base
from synod.core import replica as today
from synod.core.storage import Identity, MemoryFileSystem
from synod.tools.sim._machine import DIRECTORY

IMPORT = re.compile(rb"^(\s*(?:from|import)\s+)synod\b", re.MULTILINE)

ERRORS = "ConfigError Corruption DataDirError InvariantViolation NoSpace RemoteProtocolError StorageError"
OF_REPLICAS = (
    "Departed DiskWrite Overtaken RolledBackDisk SnapshotInstall SnapshotRead SnapshotWrite TransferRead TransferWrite "
    "UnknownCommand"
)
SHARED: dict[str, Any] = {
    **{name: getattr(base, name) for name in ERRORS.split()},
    **{name: getattr(today, name) for name in OF_REPLICAS.split()},
    "CallAgain": today.Overtaken,
    "Forgetful": today.RolledBackDisk,
}
"""Today's classes, by the names of the classes that they replace in a release."""


def log_read(id: int, from_slot: int, bytes_max: int, upto: int = 1 << 62, peer: int = 0) -> today.LogRead:  # noqa: A002
    """Version 0.1.0 reads as far as the log goes."""
    return today.LogRead(id, from_slot, bytes_max, upto, peer)


class Source(importlib.machinery.SourceFileLoader):
    """Runs a file of a release with its imports renamed."""

    def get_code(self, fullname: str) -> CodeType:
        package = fullname.partition(".")[0].encode()
        return self.source_to_code(IMPORT.sub(rb"\1" + package, self.get_data(self.path)), self.path)

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        for name, shared in {**SHARED, "LogRead": log_read}.items():
            if name in vars(module):
                setattr(module, name, shared)


class Finder(importlib.abc.MetaPathFinder):
    """Finds `synod_0_2_0` and its modules in the frozen release."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> importlib.machinery.ModuleSpec | None:
        package, *parts = fullname.split(".")
        version = package.removeprefix("synod_").replace("_", ".")
        if version not in LEVELS:
            return None
        at = unpacked(version).joinpath("synod", *parts)
        file, folders = (at / "__init__.py", [str(at)]) if at.is_dir() else (at.with_suffix(".py"), None)
        loader = Source(fullname, str(file))
        return importlib.util.spec_from_file_location(fullname, file, loader=loader, submodule_search_locations=folders)


def converted(options: Any, to: type) -> Any:
    """Options of a release, with today's values for the fields that both have."""
    names = {field.name for field in dataclasses.fields(to)} & {field.name for field in dataclasses.fields(options)}
    return to(**{name: getattr(options, name) for name in names})


class Core:
    """The storage, the tree and the replica of one release."""

    def __init__(self, version: str) -> None:
        finder = Finder()
        sys.meta_path.insert(0, finder)
        try:
            package = f"synod_{version.replace('.', '_')}"
            self._base, self._storage, self._replica = (
                importlib.import_module(f"{package}.{name}") for name in ("base", "storage", "replica")
            )
        finally:
            sys.meta_path.remove(finder)
        self._replica.Tree.compute_digest = self._replica.Tree.digest_anew
        self._replica.Ready.disk_rolled_back = self._replica.Ready.forgetful
        self._store_class, self._replica_class = (
            self._storage.Store,
            _with_todays_names(self._replica.Replica, self._base),
        )
        if version == "0.1.0":
            self._replica.Ready.transfer_read = None
            self._store_class, self._replica_class = _first_release(self._store_class, self._replica_class)

    def format(self, fs: MemoryFileSystem, identity: Identity) -> None:
        configuration = self._base.Configuration.decode(identity.configuration.encode())
        own = self._storage.Identity(identity.replica_id, identity.incarnation, configuration, identity.disk)
        self._storage.format_directory(fs, DIRECTORY, own)

    def open_store(self, fs: MemoryFileSystem, *, cell_id: str, replica_id: int, segment_bytes: int) -> Any:
        options = self._storage.StoreOptions(segment_bytes=segment_bytes)
        return self._store_class.open(fs, DIRECTORY, cell_id=cell_id, replica_id=replica_id, options=options)

    def new_replica(self, store: Any, *, options: today.ReplicaOptions, **arguments: Any) -> Any:
        own, first = self._replica, store.identity.configuration
        if store.recovered.snapshot_slot:
            tree = own.Tree.restore(store.snapshot_chunks())
        else:
            tree = own.Tree(configuration=first.encode())
        paxos = converted(options.paxos, own.PaxosOptions)
        options = dataclasses.replace(converted(options, own.ReplicaOptions), paxos=paxos)
        replica = self._replica_class(configuration=first, tree=tree, options=options, **arguments)
        replica.store = store
        return replica


def _with_todays_names(released: type, released_base: ModuleType) -> type:
    @functools.cache  # a replica recognizes a change by its identity
    def own(change: base.Change) -> Any:
        return released_base.Change.decode(change.encode())

    class Replica(released):
        origin = SimpleNamespace(durable=today.BLANK)  # a release knows no origins
        frontend = SimpleNamespace(read_only_sessions=SimpleNamespace(local=()))

        def check_hello(self, data: bytes, main: bool = True) -> Any:
            try:
                return super().check_hello(data, main)
            except base.RemoteProtocolError as refusal:
                # The simulator recognizes these refusals by today's words.
                text = str(refusal).replace("is no member", "is not a member").replace("comes as", "connected as")
                raise type(refusal)(text) from refusal

        def change_members(self, change: base.Change, now: int) -> None:
            super().change_members(own(change), now)

        def change_status(self, change: base.Change) -> str:
            return super().change_status(own(change))

        def disk_rolled_back(self, peer: int, reason: str, now: int) -> bool:
            return self.forgotten(peer, reason, now) is not False

    return Replica


def _first_release(released_store: type, released_replica: type) -> tuple[type, type]:
    """Version 0.1.0 lacks some inputs, and some arguments of the others."""

    def ignore(*_: object) -> None:
        pass

    class Store(released_store):
        watch_syncs = ignore

        def read(self, from_slot: int, bytes_max: int, _upto: int = 0) -> Any:
            return super().read(from_slot, bytes_max)

        def snapshot_commit_steps(self, _keep: object = ()) -> Any:
            return super().snapshot_commit_steps()

    class Replica(released_replica):
        disk_worked = refused = snapshot_written = ignore
        clock = SimpleNamespace(logged_at=0)

        def hello(self, _to: int = 0) -> bytes:
            return super().hello()

        def snapshot_installed(self, slot: int, now: int) -> None:
            super().snapshot_installed(slot, self.store.snapshot_chunks(), now)

    return Store, Replica


core_of = functools.cache(Core)
