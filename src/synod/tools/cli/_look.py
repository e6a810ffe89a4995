"""Earlier location of these names."""

# TEMPORARY
import time  # noqa: F401

from ._dashboard import show  # noqa: F401
from ._locks import locks_text  # noqa: F401
from ._services import services_text  # noqa: F401
