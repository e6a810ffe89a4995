"""What applications build on top of a client: services, load balancing, fenced transactions, jobs and live settings.

Programs import these through `synod` and modules such as `synod.service`. Start with `service`.
"""
