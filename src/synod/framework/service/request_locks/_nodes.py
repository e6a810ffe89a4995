"""A name in pickles. `distributed_system._pickled_names` replaces this module with the one that has the classes."""

import importlib

importlib.import_module("synod.framework.distributed_system")
