"""Calls a function on three workers: `DistributedSystem(handler=...)` beside Ray Serve, Dask, and Celery with Redis.

`make figures PARTS=handlers` runs it. Read `_scenarios` first: it lists what is measured. `_subjects` starts the four systems,
`_job` is their function, and `_loads` calls it.

Each subject runs in network and process namespaces of its own, which have only loopback (`_isolation`). Never start Ray outside
them, because it can contact the metadata addresses of clouds. The namespaces also let the benchmark count the CPU time of every
process, and leave none behind.

The peers have an environment of their own, which lacks synod. So this package imports a subject's library only in that subject.
That environment has Python 3.14, because Ray has no build for 3.15. This package must therefore run on 3.14.
"""
