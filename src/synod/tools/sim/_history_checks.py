"""Runs the history checkers once, at the end of a run.

Each check combines what the clients did and saw with the final state on which the replicas agree. The checkers themselves are pure
functions in `_linearizability`, `_serializability`, `_lock_watch_checkers` and `_acl_checker`.
"""

from synod.core.tree import Tree

from ._acl_checker import Access, admitted
from ._linearizability import Attempt, explain, witnessed
from ._lock_watch_checkers import exclusive, watches_complete, watches_ordered
from ._serializability import Transaction, serializable
from ._workloads import HIDDEN
lazy from ._world import World


def check_histories(world: World) -> None:
    """Check the histories of all clients.

    Raises:
        Violation: a history breaks a guarantee.
    """
    for client in world.clients.values():
        client.finish()
        world.seen.append(client.seen)
    for seen in world.seen:
        wrong = watches_ordered(seen)
        if wrong is not None:
            world.violated(wrong)
    wrong = exclusive(world.holdings)
    if wrong is not None:
        world.violated(wrong)
    for check in world.checks:
        check()
    _check_watches(world)
    _check_registers(world)
    _check_workloads(world)
    if world.restored is not None:
        world.restored.check(world, _at_rest(world))


def _check_watches(world: World) -> None:
    """Check that no event is missing: at rest, no watch is still armed for a change that every replica has applied."""
    tree = _at_rest(world)
    for client in world.clients.values():
        for path, zxid in client.armed().items():
            node = tree.nodes.get(path.encode())
            if node is not None and node.mzxid > zxid:
                world.violated(
                    f"client {client.id} was never told that {path} had changed at zxid {node.mzxid}: "
                    f"its watch is from zxid {zxid}"
                )


def _at_rest(world: World) -> Tree:
    """The final state of a healthy replica."""
    return next(machine.replica.tree for machine in world.sound() if machine.replica is not None)


def _check_registers(world: World) -> None:
    histories: dict[str, list[Attempt]] = {}
    for client in world.clients.values():
        for path, attempts in client.histories.items():
            histories.setdefault(path, []).extend(attempts)
    tree = _at_rest(world)
    for path in sorted(histories):
        node = tree.nodes.get(path.encode())
        attempts = histories[path]
        acknowledged = sum(1 for a in attempts if a.kind == "write" and not a.open)
        if node is None:
            if any(not a.open for a in attempts):
                world.violated(f"{path} was written or read, and is not there in the end")
            continue
        unknown = sum(1 for a in attempts if a.kind == "write") - acknowledged
        if not acknowledged <= node.version <= acknowledged + unknown:
            world.violated(
                f"{path} was written {node.version} times, with {acknowledged} acknowledged writes "
                f"and {unknown} unknown"
            )
        if world.plan.sequential:
            continue  # such reads may be older; the acknowledged writes are counted above
        value = (node.data or b"").decode()
        last = Attempt(0, 0, "read", value, node.version, node.mzxid, 0, world.now, world.now + 1)
        wrong = witnessed([*attempts, last]) or explain([*attempts, last])
        if wrong is not None:
            world.violated(f"{path}: {wrong}")


def _check_workloads(world: World) -> None:
    """Check transactions, ACLs and persistent watches."""
    tree = _at_rest(world)
    wrong = serializable(_with_the_end(world, tree), timely=not world.plan.sequential)
    if wrong is not None:
        world.violated(wrong)
    secret = tree.nodes.get(HIDDEN.encode())
    if secret is not None:
        last = Access(0, False, "read", "unknown", tree.zxid, secret.aversion)
        wrong = admitted([*world.accesses, last])
        if wrong is not None:
            world.violated(f"{HIDDEN}: {wrong}")
    spare: dict[str, int] = {}
    for client in world.clients.values():
        for path, attempts in client.histories.items():
            spare[path] = spare.get(path, 0) + sum(1 for a in attempts if a.kind == "write" and a.open)
    wrong = watches_complete(world.spans, world.changes, spare=spare, secret=(HIDDEN,))
    if wrong is not None:
        world.violated(wrong)


def _with_the_end(world: World, tree: Tree) -> list[Transaction]:
    """All transactions, and a last one that reads every register."""
    paths = sorted({path for client in world.clients.values() for path in client.histories if path != HIDDEN})
    found = [(path, node) for path in paths if (node := tree.nodes.get(path.encode())) is not None]
    reads = tuple((path, node.version, node.mzxid) for path, node in found)
    values = tuple((node.data or b"").decode() for _, node in found)
    return [*world.transactions, Transaction(0, tree.zxid, world.now, world.now + 1, reads=reads, values=values)]
