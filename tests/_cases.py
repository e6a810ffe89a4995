"""Many cases of a quick test as one test."""

import functools
import inspect
from collections.abc import Callable, Iterable, Sequence


def in_one_test(
    names: str | Sequence[str], cases: Iterable[object]
) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Run a test with each case, as `pytest.mark.parametrize` does, but as one test. A failure names its case.

    Each test of its own costs pytest 10 ms. This is for functions that need less, and change nothing that the next case sees.

    Args:
        names: the argument that differs, or several.
        cases: the value, or a tuple with one for each name.
    """
    keys, values = [names] if isinstance(names, str) else list(names), list(cases)
    assert values, "no cases"

    def decorate(test: Callable[..., None]) -> Callable[..., None]:
        @functools.wraps(test)
        def run(**others: object) -> None:
            for value in values:
                case = dict(zip(keys, value if len(keys) > 1 else (value,), strict=True))  # type: ignore[arg-type]
                try:
                    test(**case, **others)
                except BaseException as failure:  # also that of `pytest.fail`
                    failure.add_note(f"with {', '.join(f'{name}={value!r}' for name, value in case.items())}")
                    raise

        signature = inspect.signature(test)
        rest = [parameter for name, parameter in signature.parameters.items() if name not in keys]
        run.__signature__ = signature.replace(parameters=rest)  # type: ignore[attr-defined]  # pytest reads it
        return run

    return decorate
