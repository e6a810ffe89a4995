"""The decision to send a request again, for every result of an attempt in every situation."""

from itertools import product

from synod.framework.http.transport._retry import Result, Situation, Step, next_step

SITUATIONS = [Situation(*flags) for flags in product((False, True), repeat=len(Situation._fields))]
LOSSES = (Result.BROKEN, Result.TIMED_OUT)

EXPECTED = """
result     read deduplicated in_doubt repeatable exhausted last_instance overdue closed  step
RESPONSE   -    -            -        -          -         -             -       -       RETURN
PROBLEM    -    -            no       -          -         -             -       -       RETURN
PROBLEM    -    -            yes      yes        -         -             no      no      RETRY
PROBLEM    -    -            yes      -          -         -             -       -       GIVE_UP
DECLINED   -    -            -        yes        -         -             no      no      RETRY
DECLINED   -    -            -        yes        -         -             no      yes     GIVE_UP
DECLINED   -    -            no       -          -         -             -       -       RETURN
DECLINED   -    -            yes      -          -         -             -       -       GIVE_UP
NOT_SENT   -    -            -        yes        -         -             no      no      RETRY
NOT_SENT   -    -            -        -          -         -             -       -       GIVE_UP
BROKEN     yes  -            -        yes        no        -             no      no      RETRY
BROKEN     yes  -            -        yes        no        -             -       -       GIVE_UP
BROKEN     no   yes          -        yes        no        -             no      no      RETRY
BROKEN     no   yes          -        yes        no        -             -       -       GIVE_UP
BROKEN     -    -            -        -          -         -             -       -       FAIL
TIMED_OUT  yes  -            -        yes        no        no            no      no      RETRY
TIMED_OUT  yes  -            -        yes        no        no            -       -       GIVE_UP
TIMED_OUT  -    -            -        -          -         -             -       -       FAIL
"""
"""The first row that matches applies. These rows say what permits a retry, while the source says what forbids one."""


def situations(**facts):
    return [request for request in SITUATIONS if facts.items() <= request._asdict().items()]


def steps(results, **facts):
    """Every step that can follow one of the results, given the facts."""
    return {next_step(result, request) for result, request in product(results, situations(**facts))}


def test_every_situation_has_its_expected_step():
    (_, *columns, _), *rows = map(str.split, EXPECTED.strip().splitlines())
    expected = {}
    for result, *cells, step in rows:
        facts = {f"is_{column}": cell == "yes" for column, cell in zip(columns, cells, strict=True) if cell != "-"}
        for request in situations(**facts):
            expected.setdefault((Result[result], request), Step[step])
    for case in product(Result, SITUATIONS):
        assert next_step(*case) is expected[case], case


def test_a_lost_write_is_retried_only_if_the_store_deduplicates_it():
    assert steps(LOSSES, is_read=False, is_deduplicated=False) == {Step.FAIL}


def test_a_write_in_doubt_is_never_reported_as_not_applied():
    """Neither the response nor the error of a later attempt reaches the caller."""
    assert steps((Result.DECLINED, Result.PROBLEM, Result.NOT_SENT), is_in_doubt=True) == {Step.RETRY, Step.GIVE_UP}


def test_the_rest_of_a_streamed_body_is_never_sent_as_the_whole():
    assert Step.RETRY not in steps(Result, is_repeatable=False)


def test_retries_end():
    assert Step.RETRY not in steps(Result, is_overdue=True)
    assert Step.RETRY not in steps(Result, is_closed=True)
    assert Step.RETRY not in steps(LOSSES, is_exhausted=True)  # each loss renews the time
