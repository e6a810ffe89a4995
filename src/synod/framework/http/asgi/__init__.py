"""ASGI building blocks that both request models use.

`_types`, `_layers`        type aliases, and the inspection of an application behind its middleware
`_bypasses`                finds code around a service that may handle writes itself
`_upload`, `_body_limit`   buffers a request's body before its key is acquired
`_disk_space`              refuses a body before uploads fill the disk
`_body_copies`             does the same for the copy that a web framework stores
`_fencing_token`           calls an application with a fencing token
`_idempotency_header`      reads the `Idempotency-Key` of a request
`_problems`                the error responses of `synod.Service`
`_causes`                  the type of the exception that a request has failed with
`_effects`                 the writes of a request, which its error response must not deny
`_lazy_timeout`            a timeout that starts no timer unless the operation has to wait
"""

lazy from ._body_copies import with_disk_check
lazy from ._body_limit import checked_limit
lazy from ._bypasses import bypasses_of
lazy from ._causes import CAUSE_IN_SCOPE, name_of_cause, note_cause
lazy from ._effects import Effects, separate_commit
lazy from ._fencing_token import PAUSE_S, TOKEN_HEADER, run_with_token
lazy from ._held_success import HeldSuccess, ignored_retry, run_holding_success
lazy from ._idempotency_header import RESERVED_PREFIX, idempotency_key_of, rename_reserved_keys
lazy from ._layers import (
    OWN_KEYS,
    SERVES_WSGI,
    check_application,
    deferring_django,
    finish_django,
    is_django,
    is_wsgi,
    layer_with,
    layers,
    mount_path_of,
    no_application,
    root_of,
)
lazy from ._lazy_timeout import DONE, awaited, finish_within, lazy_timeout
lazy from ._problems import APPLIED_HEADER, TOO_LARGE, UNAPPLIED, Problem, without_applied_header
lazy from ._types import (
    LOAD_HEADER,
    READY_PATH,
    SAFE_METHODS,
    App,
    Message,
    Receive,
    Scope,
    Send,
    writes_by_method,
)
lazy from ._upload import LEFT, STALLED, UPLOAD_S, BodyRejected, Upload

__all__ = [
    "APPLIED_HEADER",
    "CAUSE_IN_SCOPE",
    "DONE",
    "LEFT",
    "LOAD_HEADER",
    "OWN_KEYS",
    "PAUSE_S",
    "READY_PATH",
    "RESERVED_PREFIX",
    "SAFE_METHODS",
    "SERVES_WSGI",
    "STALLED",
    "TOKEN_HEADER",
    "TOO_LARGE",
    "UNAPPLIED",
    "UPLOAD_S",
    "App",
    "BodyRejected",
    "Effects",
    "HeldSuccess",
    "Message",
    "Problem",
    "Receive",
    "Scope",
    "Send",
    "Upload",
    "awaited",
    "bypasses_of",
    "check_application",
    "checked_limit",
    "deferring_django",
    "finish_django",
    "finish_within",
    "idempotency_key_of",
    "ignored_retry",
    "is_django",
    "is_wsgi",
    "layer_with",
    "layers",
    "lazy_timeout",
    "mount_path_of",
    "name_of_cause",
    "no_application",
    "note_cause",
    "rename_reserved_keys",
    "root_of",
    "run_holding_success",
    "run_with_token",
    "separate_commit",
    "with_disk_check",
    "without_applied_header",
    "writes_by_method",
]
