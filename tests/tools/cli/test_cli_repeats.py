"""No command silently drops a value of a repeated option."""

import click
import pytest

from synod.tools.cli._app import app
from synod.tools.cli._serve import plain


def commands(group=app, path=()):
    for name, command in group.commands.items():
        yield (*path, name), command
        if isinstance(command, click.Group):
            yield from commands(command, (*path, name))


@pytest.fixture
def parse(monkeypatch, capsys):
    """Parse a command line without converting or checking its values, and return the parameters and the warnings."""

    def take(self, context, values, words):
        context.params[self.name] = values.get(self.name)
        return None, words

    def parsed(path, *words):
        context = click.Context(app, info_name="synod")
        for name in path:
            command = context.command.commands[name]
            context = click.Context(command, context, name, **command.context_settings)
        context.command.parse_args(context, [*words])
        return context.params, capsys.readouterr().err

    monkeypatch.setattr(click.Parameter, "handle_parse_result", take)
    return parsed


def outcome(parse, path, option):
    name, other = option.opts[0], option.opts[-1]
    first, second = [name, *["first"] * option.nargs], [other, *["second"] * option.nargs]
    if option.is_flag:
        first, second = [name], option.secondary_opts
    assert parse(path, *first, *first)[1] == ""
    values, warning = parse(path, *first, *second)
    if "first" in repr(values[option.name]) and "second" in repr(values[option.name]):
        return "takes all"
    return "warns" if max(option.opts, key=len) in warning else "silent"


def test_every_option_takes_all_values_or_warns(parse):
    outcomes = {
        f"{' '.join(path)} {max(option.opts, key=len)}": outcome(parse, path, option)
        for path, command in commands()
        for option in command.params
        if isinstance(option, click.Option) and (not option.is_flag or option.secondary_opts)
    }
    assert set(outcomes.values()) == {"takes all", "warns"}
    for expected, names in {
        "takes all": ("state --drop", "state --retry", "services --drain", "plan --sites", "torment --faults"),
        "warns": ("run --port", "run --access-log", "lock --timeout", "rm --cell", "state --import", "backup --keep"),
    }.items():
        assert {name: outcomes[name] for name in names} == dict.fromkeys(names, expected)


def test_an_override_wins_and_the_options_of_a_guarded_command_are_its_own(parse):
    assert parse(["run"], "shop:app", "--port=1", "--port", "2")[0]["port"] == "2"
    assert parse(["lock"], "/a", "--", "tool", "--cell", "a", "--cell", "b")[1] == ""
    assert "--cell" in parse(["lock"], "--cell", "a", "/a", "--cell", "b", "--", "tool")[1]


def test_a_setting_that_is_given_twice_warns(parse):
    words = "cell.toml", "--set", "id=1", "--set", "zone=a", "--set", "id=2"
    assert plain(["serve", *words]) is None
    assert parse(["serve"], *words)[1].count("--set") == parse(["serve"], *words)[1].count("--set id ") == 1
