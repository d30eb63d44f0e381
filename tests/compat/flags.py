"""Reads every command's flags and arguments from `--help`, and compares them with the released ones."""

import re

from tests.compat.commands import check, kvmesh_command

CHANGED_DEFAULTS = {("explain", "--deadline"): None}
"""{(command, flag): new default} for the defaults that may differ from a release's, as the changelog announces."""


def help_of(*command):
    """A command's help text, or None if the command does not exist or rejects the given flags."""
    result = kvmesh_command(*command, "--help", env={"COLUMNS": "200"})
    return result.stdout if result.returncode == 0 else None


def flags_in(text):
    """Parse a help text into {flag: [takes a value, environment variable, default, is required]}.

    Positional arguments are named "argument 1" and so on.
    """
    usage = re.match(r"(?:Usage: .*?\[OPTIONS\])?(.*?)(?:\n\n|$)", text, re.DOTALL)[1]
    arguments = [] if "COMMAND" in usage else usage.split()
    found = {f"argument {number}": [True, None, None, name[0] != "["] for number, name in enumerate(arguments, 1)}

    options = text.partition("Options:")[2].partition("\nCommands:")[0]
    for entry in re.split(r"\n  (?=--)", options)[1:]:
        words = re.sub(r"(?<=-)\n +", "", entry)  # rejoin words that were wrapped at a hyphen
        flags, rest = re.match(r"((?:--[a-z0-9-]+(?:, )?)+)(.*)", " ".join(words.split("\n\n")[0].split())).groups()
        takes_value = bool(re.match(r" ?\S", entry.removeprefix(flags)))
        variable = re.search(r"env var: (\w+)", rest)
        default = re.search(r"default: ([^;\]]+)", rest)
        plain = default is not None and not default[1].startswith("(")  # "default: (...)" is prose, not a value
        known = [takes_value, variable and variable[1], default[1] if plain else None, "[required]" in rest]
        found |= dict.fromkeys(flags.split(", "), known)
    return found


def flags_now(*command):
    """{command: flags} of a command and all its subcommands."""
    text = help_of(*command)
    found = {" ".join(command): flags_in(text)}
    for name in re.findall(r"^  ([a-z][a-z-]*)", text.partition("\nCommands:\n")[2], re.MULTILINE):
        found |= flags_now(*command, name)
    return found


def compare_flags(old, new):
    """Check that the released commands and flags still work, including old aliases that the help hides."""
    for command, flags in old.items():
        text = "" if command in new else help_of(*command.split())
        if not check(text is not None, f"`kvmesh {command}` is gone"):
            continue

        now = new[command] if command in new else flags_in(text)
        for flag, (takes_value, variable, default, _) in flags.items():
            what = f"`kvmesh {command}`: {flag}"
            if flag not in now:
                is_hidden = flag[0] == "-" and help_of(*command.split(), flag, *["x"] * takes_value) is not None
                check(is_hidden, f"{what} is gone")
                continue

            check(
                now[flag][0] == takes_value,
                f"{what} {'takes no value any more' if takes_value else 'demands a value now'}",
            )
            check(variable in (None, now[flag][1]), f"{what} does not read {variable} any more")
            is_announced = ((command, flag), now[flag][2]) in CHANGED_DEFAULTS.items()
            is_kept = default in (None, now[flag][2])
            check(is_kept or is_announced, f"{what} is {now[flag][2]} by default, and was {default}")

        for flag, (*_, is_required) in now.items():
            check(not is_required or (flag in flags and flags[flag][3]), f"`kvmesh {command}` demands {flag} now")
