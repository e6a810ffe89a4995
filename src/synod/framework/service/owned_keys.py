"""A name in pickles. Importing it imports the classes that were released below it: see `framework._pickled_names`."""

import importlib
import sys

importlib.import_module("synod.framework.keys")
sys.modules[f"{__name__}.transactions"] = importlib.import_module("synod.framework.service.transactions")
