"""How torment decides whether the end of a replica was unexpected."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from synod.tools.torment._nemesis import EXIT_LEFT, EXIT_UNAVAILABLE, Nemesis


@pytest.mark.parametrize(
    ("code", "removed", "noted"),
    [
        # Another fault has started it again, and it reads from its disk that it was removed.
        (EXIT_LEFT, True, False),
        (EXIT_LEFT, False, True),
        (EXIT_UNAVAILABLE, True, True),
        (EXIT_UNAVAILABLE, False, True),
    ],
)
def test_only_a_removed_replica_may_end_for_its_removal(code: int, removed: bool, noted: bool) -> None:
    """Any other end is recorded for the judge, and the replica is started again."""
    replicas = Mock(ids=[1, 2, 3])
    replicas.ended.return_value = {3: code}
    history = Mock()
    nemesis = Nemesis(replicas, Mock(), history, (), Path())
    if removed:
        nemesis._operator.gone.add(3)
    nemesis._record_ends()
    assert [call.args[0] for call in history.event.call_args_list] == (["ended", "started"] if noted else [])
    assert replicas.start.called == noted
    assert replicas.expect_end.called != noted
