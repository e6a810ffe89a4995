"""CPython still has the private parts that synod uses on Windows. They exist on Linux too."""

import asyncio
import subprocess
import sys
from pathlib import Path
from unittest.mock import AsyncMock, Mock


def test_a_virtualenv_names_its_real_interpreter():
    prefix = subprocess.check_output([sys._base_executable, "-c", "import sys; print(sys.prefix)"], text=True)
    assert Path(prefix.strip()).samefile(sys.base_prefix)


async def test_a_subprocess_asks_its_transport_for_the_exit_code():
    transport = Mock(["get_pid", "_wait"], _wait=AsyncMock(return_value=7))
    assert await asyncio.subprocess.Process(transport, Mock(), asyncio.get_running_loop()).wait() == 7
