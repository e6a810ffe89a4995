"""What a command needs from the supervisor of its machine's replica."""

from typing import Protocol


class ReplicaSupervisor(Protocol):
    """The life cycle that `Machine` and `EdgeMachine` share. They document the details."""

    @property
    def hosts(self) -> str:
        """The client addresses that programs on this machine use."""

    @property
    def own_client(self) -> str | None:
        """The client address of this machine's replica; None if it runs none."""

    def start(self) -> None:
        """Lock the data directory, and begin to supervise the replica."""

    def wait_ready(self, timeout: float | None = None) -> bool:
        """Return whether instances can start within this time, or raise the error that has ended the supervisor."""

    def hurry(self) -> None:
        """Keep `stop` from waiting for the cell. A signal handler may call this."""

    def stop(self) -> None:
        """Stop the replica, and release the data directory."""
