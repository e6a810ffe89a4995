"""`DistributedSystem`, and everything else that is built on a client: services, tables, load balancing, jobs and live settings.

Programs import these through `synod` and modules such as `synod.service`. Start with `distributed_system`, and then read `service`.
"""

from ._log_escaping import escape_request_logs

escape_request_logs()  # here, because a program may use any one of the packages that log keys
