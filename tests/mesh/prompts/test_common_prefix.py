import itertools

from hypothesis import given
from hypothesis import strategies as st

from kvmesh.prompts.common_prefix import common_length


@given(st.lists(st.text("ab", max_size=9), max_size=4) | st.lists(st.lists(st.integers(0, 1), max_size=9), max_size=4))
def test_common_length_agrees_with_a_comparison_of_each_position(sequences):
    agreeing = itertools.takewhile(lambda items: len(set(items)) == 1, zip(*sequences, strict=False))
    assert common_length(sequences) == len(list(agreeing))
