"""`synod dashboard`. `_command` serves a port on loopback, `_gate` admits one browser, and `_proxy` reaches the cell."""
