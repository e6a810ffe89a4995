"""What both the instances and the callers of a service use to publish themselves in the cell.

`_paths`     where a service is registered, and which names are valid
`_version`   the version of the application
`_reports`   reports for the dashboard
`_rates`     the recent rates in those reports, and in those of workers
"""

lazy from ._paths import SERVICES, new_service_path, service_path
lazy from ._rates import WINDOW_S, Counts, Rates
lazy from ._reports import Reports
lazy from ._version import app_version

__all__ = ["SERVICES", "WINDOW_S", "Counts", "Rates", "Reports", "app_version", "new_service_path", "service_path"]
