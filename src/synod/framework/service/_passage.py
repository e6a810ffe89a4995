"""An alias."""  # TEMPORARY

import sys

from .owned_keys import _middleware_deadline

sys.modules[__name__] = _middleware_deadline
