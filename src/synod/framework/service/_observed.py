"""An alias."""  # TEMPORARY

import sys

from .transport import _tracing

sys.modules[__name__] = _tracing
