"""Every save, and why it is safe. Start with `_committer`.

subject                                        module
---------------------------------------------  ------------
groups of commits, and their serializability   `_committer`
what a store does for a commit                 `_plan`
how a store vouches for the result of a query  `_proofs`
what a store does for a key's owner            `_store`
the save of a write that holds its key         `_entry`
stored calls, and why each is applied once     `_calls`
the true outcome of an unconfirmed commit      `_submission`
"""

lazy from ._calls import CALL_BYTES_MAX, CALLS_MAX, NEVER_MS, CallSender, CallTable, Delivery, read_functions
lazy from ._committer import COMMIT_BYTES_MAX, Collision, Commit, Committer, TableContended
lazy from ._entry import StoredEntry
lazy from ._plan import (
    GUARDS,
    VALUE_GUARDS,
    Backend,
    Fence,
    Lifetimes,
    Plan,
    Versioned,
    are_unchanged,
    guard_of,
    is_same_state,
)
lazy from ._proofs import (
    Narrowing,
    Proof,
    QueriesChanged,
    ReadGuards,
    Search,
    Since,
    Statement,
    confirm_proofs,
    expected_versions,
    forget_expiring,
    guards_of,
    prepare_proofs,
    voided_proofs,
)
lazy from ._store import RESPONSE_KEPT_S, Borrowed, Entry, EntryLoader, Holder, Identity, Loan, Slot, Store, kept_s_of
lazy from ._submission import CURRENT_SUBMISSION, Submission, Unconfirmed

__all__ = [
    "CALLS_MAX",
    "CALL_BYTES_MAX",
    "COMMIT_BYTES_MAX",
    "CURRENT_SUBMISSION",
    "GUARDS",
    "NEVER_MS",
    "RESPONSE_KEPT_S",
    "VALUE_GUARDS",
    "Backend",
    "Borrowed",
    "CallSender",
    "CallTable",
    "Collision",
    "Commit",
    "Committer",
    "Delivery",
    "Entry",
    "EntryLoader",
    "Fence",
    "Holder",
    "Identity",
    "Lifetimes",
    "Loan",
    "Narrowing",
    "Plan",
    "Proof",
    "QueriesChanged",
    "ReadGuards",
    "Search",
    "Since",
    "Slot",
    "Statement",
    "Store",
    "StoredEntry",
    "Submission",
    "TableContended",
    "Unconfirmed",
    "Versioned",
    "are_unchanged",
    "confirm_proofs",
    "expected_versions",
    "forget_expiring",
    "guard_of",
    "guards_of",
    "is_same_state",
    "kept_s_of",
    "prepare_proofs",
    "read_functions",
    "voided_proofs",
]
