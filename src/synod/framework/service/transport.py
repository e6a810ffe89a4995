"""A name in pickles. Importing it imports what was released below it: see `framework._pickled_names`."""

import importlib

importlib.import_module("synod.framework.http.transport")
