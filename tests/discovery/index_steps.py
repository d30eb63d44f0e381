"""A Hypothesis strategy for changes to a chunk index. A step is (operation, node, first chunk, count, tier mask)."""

from hypothesis import strategies as st

STEPS = st.lists(
    st.tuples(
        st.sampled_from(["admit", "evict", "start again"]),
        st.sampled_from("abcd"),
        st.integers(0, 5),
        st.integers(1, 6),
        st.integers(1, 7),
    ),
    max_size=40,
)
