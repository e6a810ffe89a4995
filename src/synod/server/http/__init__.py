"""A replica's HTTP port: health checks, metrics, the dashboard's routes, and operator actions. Start with `_admin`.

    the server and who may use it     _admin, _https
    membership and maintenance        _operator, _reservation, _backup
    the dashboard's buttons           _page_actions, _job_actions, _call_actions
    what the dashboard asks the host  _counters, _callers, _peer_survey

This folder is a part of `synod.server`, and uses its private modules. Only `server._run` imports the folder, and only for a
replica that has an HTTP port.
"""
