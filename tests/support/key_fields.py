"""Checks that every field of a key counts with its value.

A comparison with the default alone would pass a key that only says that a field is set. So each field gets two other
values, and no two cases may have the same key.
"""

from collections import defaultdict


def each_value(fields):
    """One case for each value of each field."""
    return [{name: value} for name, values in fields.items() for value in values]


def assert_all_differ(keys_by_case):
    cases_by_key = defaultdict(list)
    for case, key in keys_by_case:
        cases_by_key[key].append(case)

    alike = [cases for cases in cases_by_key.values() if len(cases) > 1]
    assert not alike, f"these cases share their keys: {alike}"


def files_named_alike(folder, name):
    """Two files with one name and different contents."""
    paths = [folder / f"copy {number}" / name for number in range(2)]
    for number, path in enumerate(paths):
        path.parent.mkdir(exist_ok=True)
        path.write_text(str(number))
    return list(map(str, paths))
