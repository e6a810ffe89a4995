"""An alias."""  # TEMPORARY

import sys

from .owned_keys import _access_log

sys.modules[__name__] = _access_log
