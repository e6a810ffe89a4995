"""A system is tested against a synod cell and, where they may differ, against Apache ZooKeeper."""

# ruff: noqa: F401 -- imported fixtures

from __future__ import annotations

from framework.service.service_world import cell, hosts, local_hosts, still, unique, zookeeper_hosts
