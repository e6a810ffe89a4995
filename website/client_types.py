"""Shows the client's class in a public signature, where the source has one of the client's private protocols.

The site and `signatures` both load this extension of Griffe.
"""

import griffe

IMPLEMENTED_BY = {"BlockingClient": "BlockingCell", "Client": "Cell", "LeaseKeeper": "Cell", "LockClient": "Cell"}


class ClientTypes(griffe.Extension):
    """Rewrites the annotation of each parameter `cell`."""

    def on_function_instance(self, *, func: griffe.Function, **_: object) -> None:
        """Griffe calls this for each function that it has read."""
        for parameter in func.parameters:
            if parameter.name == "cell":
                parameter.annotation = IMPLEMENTED_BY.get(str(parameter.annotation), parameter.annotation)
