"""The decorators and the arguments of `Jobs`: a mistake is refused at the call, which names it."""

import functools
import sys
import types

import pytest

import synod
from synod.base import BadArguments, UserError
from synod.framework.jobs._decorators import jobs_of


@synod.cron("0 3 * * *", tz="Europe/Berlin")
def report() -> str:
    return "sent"


@synod.leader
async def consume(run) -> None:
    """Takes its run."""


def test_a_marked_function_stays_a_function():
    """A test calls it; its job has the name of its module, so that it is the same in every process."""
    assert report() == "sent"
    module = types.ModuleType("shop.jobs")
    module.report, module.consume, module.other = report, consume, print
    jobs = {job.name: job for job in jobs_of([module, report])}
    assert sorted(jobs) == [f"{__name__}.consume", f"{__name__}.report"]
    assert jobs[f"{__name__}.report"].text == "CRON_TZ=Europe/Berlin 0 3 * * *"
    assert not jobs[f"{__name__}.report"].takes_run
    assert jobs[f"{__name__}.consume"].takes_run
    assert jobs_of([synod.every(5)(lambda run=None: None)])[0].takes_run
    assert not jobs_of([synod.every(5)(lambda size=100: None)])[0].takes_run


def test_a_job_that_a_module_imports_lazily_is_found(caplog, tmp_path, monkeypatch):
    module = types.ModuleType("shop.jobs")
    exec(f"lazy from {__name__} import report", vars(module))
    assert [job.function for job in jobs_of([module])] == [report]
    (tmp_path / "early_models.py").write_text("raise RuntimeError('the apps are not loaded yet')")
    monkeypatch.syspath_prepend(tmp_path)
    exec("lazy from no_such_module import cleanup; lazy from early_models import User", vars(module))
    assert [job.function for job in jobs_of([module])] == [report]
    assert "shop.jobs.cleanup is not taken as a job" in caplog.text


def test_a_module_stands_for_everything_callable_that_is_marked_in_it():
    """One function with other arguments for each customer is several jobs. Proxies in the module are left alone."""

    class Proxy:
        def __getattr__(self, name: str) -> None:
            raise RuntimeError("working outside of a request")

    module = types.ModuleType("shop.jobs")
    module.request = Proxy()
    for customer in ("a", "b"):
        setattr(module, customer, synod.every(60, name=f"sync-{customer}")(functools.partial(print, customer)))
    assert [job.name for job in jobs_of([module])] == ["sync-a", "sync-b"]
    with pytest.raises(UserError, match="a job without a name"):
        jobs_of([synod.every(60)(functools.partial(print))])


def test_a_job_of_the_program_itself_has_the_name_with_which_others_import_it(monkeypatch):
    """`python shop.py` and `uvicorn shop:app` share their jobs."""
    program = types.ModuleType("__main__")
    program.__file__ = "/srv/shop.py"
    monkeypatch.setitem(sys.modules, "__main__", program)

    @synod.every(5)
    def sweep() -> None: ...

    sweep.__module__, sweep.__qualname__ = "__main__", "sweep"
    assert [job.name for job in jobs_of([sweep])] == ["shop.sweep"]


@pytest.mark.parametrize(
    ("make", "named"),
    [
        (lambda: synod.cron("nightly"), "schedule"),
        (lambda: synod.cron("0 3 * * *", missed="some"), "missed"),
        (lambda: synod.cron("0 3 * * *", interrupted="repeat"), "interrupted"),
        (lambda: synod.cron("0 3 * * *", late=0), "late"),
        (lambda: synod.every(0), "period"),
        (lambda: synod.every(5, timeout=-1), "timeout"),
        (lambda: synod.every(5, name="a/b"), "name"),
        (lambda: synod.every(5, name="\N{E-MAIL SYMBOL} mail"), "U.1F4E7"),
        (lambda: synod.Jobs("shop\n", report), "U.000A"),
        (lambda: synod.once(revision=""), "revision"),
        (lambda: synod.once(revision="1")(5), "function"),
        (lambda: synod.Jobs("a/b", report), "name"),
        (lambda: synod.Jobs("shop", report, cell=5), "cell"),
        (lambda: synod.Jobs("shop", report, grace="long"), "grace"),
    ],
)
def test_a_wrong_argument_is_refused_at_the_call(make, named):
    with pytest.raises(BadArguments, match=named):
        make()


def test_functions_that_cannot_be_jobs_are_refused():
    """Without a mark, marked twice, with too many arguments, as a generator, or with the name of another one."""
    with pytest.raises(UserError, match="needs at least one function"):
        synod.Jobs("shop")
    with pytest.raises(UserError, match="is not a job"):
        synod.Jobs("shop", print)
    with pytest.raises(UserError, match="has no jobs"):
        synod.Jobs("shop", types.ModuleType("empty"))
    with pytest.raises(UserError, match="two job decorators"):
        synod.leader(report)
    with pytest.raises(UserError, match="at most one positional argument"):
        synod.Jobs("shop", synod.every(5)(lambda run, more: None))
    with pytest.raises(UserError, match="yield"):
        synod.Jobs("shop", synod.every(5)(lambda: (yield)))
    with pytest.raises(UserError, match="two jobs"):
        synod.Jobs("shop", synod.every(5, name="a")(lambda: None), synod.every(5, name="a")(lambda: None))
