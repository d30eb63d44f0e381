"""A Hypothesis strategy for sequences of updates to a `ChunkIndex`, which records which nodes hold each chunk.

Each update is (operation, node name, index of the first chunk, number of chunks, bit mask of storage tiers).
"""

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
