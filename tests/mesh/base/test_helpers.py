"""The bounded dict and the log throttle that all packages share."""

from kvmesh.base.bounded import BoundedDict
from kvmesh.base.throttle import Throttle


def test_bounded_dict_evicts_the_least_recently_written_entry():
    table = BoundedDict(2)
    for number, key in enumerate("abac"):
        table.put(key, number)

    assert list(table.items()) == [("a", 2), ("c", 3)]


def test_log_throttle_allows_each_topic_once_per_interval():
    throttle = Throttle(10.0)
    events = [("a", 0.0), ("a", 9.9), ("b", 9.9), ("a", 10.0), ("b", 10.0)]

    assert [throttle.is_due(topic, now) for topic, now in events] == [True, False, True, True, False]
