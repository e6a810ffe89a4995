"""An alias."""  # TEMPORARY

import sys

from .transport import _caller_reports

sys.modules[__name__] = _caller_reports
