"""The fixtures to test a recipe; `client_fixtures` defines them."""

from client.client_fixtures import client, hosts, hosts_of, local_hosts, relay, root

__all__ = ["client", "hosts", "hosts_of", "local_hosts", "relay", "root"]
