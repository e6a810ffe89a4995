"""The shared HTTP code is tested with the fixtures of services."""

# ruff: noqa: F401 -- imported fixtures

from __future__ import annotations

from framework.service.conftest import cell, few_shards, hosts, local_hosts, still, unique, zookeeper_hosts
