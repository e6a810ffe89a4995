"""Every recipe keeps its promise with all faults, cancellations, lost sessions and small limits."""

import pytest

from client.recipes.recipes_world import STORIES, run_story


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.thorough) for seed in range(1, 4))])
@pytest.mark.parametrize("name", STORIES)
def test_a_recipe_keeps_its_promise(name: str, seed: int) -> None:
    """Several processes use it while the test checks it; for more seeds.

    `python tests/client/recipes/recipes_world.py 0 500`.
    """
    outcome = run_story(name, seed)
    assert outcome.violation is None, outcome.violation
