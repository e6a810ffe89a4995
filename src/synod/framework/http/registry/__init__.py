"""What both the instances and the callers of a service use to publish themselves in the cell.

`_paths`     where a service is registered, and which names are valid
`_version`   the version of the application
`_reports`   reports for the dashboard
"""

from __future__ import annotations

from ._paths import SERVICES, new_service_path, service_path
from ._reports import Reports
from ._version import app_version

__all__ = ["SERVICES", "Reports", "app_version", "new_service_path", "service_path"]
