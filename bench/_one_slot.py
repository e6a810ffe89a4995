"""The `synod` command with a leader that keeps one slot in flight at any distance: a script. No config key does that."""

from functools import partial
from unittest.mock import patch

from synod.core.replica import PaxosOptions
from synod.tools.cli import main

if __name__ == "__main__":
    with patch("synod.server._config.PaxosOptions", partial(PaxosOptions, in_flight_slots_far=1)):
        main()
