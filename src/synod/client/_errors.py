"""`Unavailable`, the only error that originates in the client. The other errors are in `synod.base`."""

from synod.base import NotApplied


class Unavailable(NotApplied):
    """No replica responded in time, or the client is closed. Nothing was changed, so it is safe to retry.

    The request either was never sent, or was a read. Check that the cell is running and has a majority of its replicas.
    """
