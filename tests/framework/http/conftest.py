"""The shared HTTP code is tested with the fixtures of services."""

# ruff: noqa: F401 -- imported fixtures

from framework.service.conftest import cell, few_shards, hosts, local_hosts, still, unique, zookeeper_hosts
