"""Watch three nodes vote, share a lock, replace their leader, recover, grow, and balance requests."""

# ruff: noqa: T201

from collections import Counter
from concurrent.futures import ThreadPoolExecutor

from synod import DistributedSystem, Request

with DistributedSystem(["node1", "node2", "node3"], join=False) as system:
    print("1. A majority votes for a write, and every node applies it")
    system.trace = True
    print(system.process_request(Request("write", "stock", 5)))
    system.trace = False

    print("\n2. A lock has one holder, and the next holder gets a higher token")
    with ThreadPoolExecutor(thread_name_prefix="rival") as rival:
        system.get_lock("report")
        print(system.locks)
        print("a rival tries once:", rival.submit(system.get_lock, "report", timeout=0).result())
        waiting = rival.submit(system.get_lock, "report")
        system.release_lock("report")
        with waiting.result():
            print(system.locks)

    print("\n3. The leader fails, and the other two nodes elect a new leader")
    system.trace = True
    leader = next(node.name for node in system.nodes if node.role == "leader")
    system.stop_node(leader)
    system.trace = False

    print("\nTwo of three nodes are a majority, so writes continue")
    print(system.process_request(Request("write", "stock", 4)))
    print(system.nodes)

    print("\n4. The failed node returns, and fetches what it missed")
    system.trace = True
    system.start_node(leader)
    system.trace = False
    for _ in range(3):
        print(system.process_request(Request("read", "stock")))

    print("\n5. A fourth node joins, catches up, and then votes and serves reads")
    print("The leader takes a new ballot whenever the members change")
    system.trace = True
    system.add_node("node4")
    system.trace = False
    for _ in range(4):
        print(system.process_request(Request("read", "stock")))

print("\n6. Three rules balance 100 reads")
for policy, nodes in [
    ("random", ["node1", "node2", "node3"]),
    ("round_robin", ["node1", "node2", "node3"]),
    ("weighted_round_robin", {"node1": 5, "node2": 3, "node3": 2}),
]:
    with DistributedSystem(nodes, policy=policy, join=False) as system:
        served = Counter(system.process_request(Request("read", "stock")).node for _ in range(100))
        print(policy, dict(sorted(served.items())))
