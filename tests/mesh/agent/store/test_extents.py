"""The extent allocator, including a comparison with a naive model under random sequences of allocations and frees."""

from hypothesis import given
from hypothesis import strategies as st

from kvmesh.agent.store.extents import ExtentAllocator, gaps
from kvmesh.protocol.arena import page_aligned

PAGE = 4096


def largest_hole(extents: ExtentAllocator) -> int:
    return max((size for _, size in extents.holes()), default=0)


def test_best_fit_takes_the_smallest_hole_that_fits() -> None:
    extents = ExtentAllocator(10 * PAGE)
    offsets = [extents.allocate(size * PAGE) for size in (1, 3, 1, 2, 1)]
    assert offsets == [0, PAGE, 4 * PAGE, 5 * PAGE, 7 * PAGE]
    extents.free(PAGE, 3 * PAGE)  # a hole of three pages
    extents.free(5 * PAGE, 2 * PAGE)  # a hole of two pages, beside the two free pages at the end
    assert extents.allocate(2 * PAGE) == 5 * PAGE


def test_sizes_are_rounded_up_to_pages() -> None:
    extents = ExtentAllocator(2 * PAGE + 100)
    assert extents.capacity_bytes == 2 * PAGE
    assert extents.allocate(1) == 0
    assert extents.allocate(PAGE + 1) is None
    assert extents.allocate(PAGE) == PAGE
    assert extents.free_bytes == 0


def test_adjacent_free_extents_coalesce_so_a_large_allocation_fits() -> None:
    extents = ExtentAllocator(4 * PAGE)
    for _ in range(4):
        extents.allocate(PAGE)
    for offset in (0, 2 * PAGE, PAGE, 3 * PAGE):
        extents.free(offset, PAGE)
    assert largest_hole(extents) == 4 * PAGE
    assert extents.allocate(4 * PAGE) == 0
    assert largest_hole(extents) == 0


@given(st.lists(st.tuples(st.booleans(), st.integers(1, 5 * PAGE), st.integers(0, 1 << 30)), max_size=60))
def test_extents_never_overlap_and_no_space_leaks(steps: list[tuple[bool, int, int]]) -> None:
    extents = ExtentAllocator(16 * PAGE)
    used: dict[int, int] = {}
    for give, size, pick in steps:
        if give or not used:
            offset = extents.allocate(size)
            gap = max(end - start for start, end in gaps(extents.capacity_bytes, list(used.items())))
            assert (offset is not None) == (gap >= page_aligned(size))
            assert offset is not None or largest_hole(extents) == gap
            if offset is not None:
                assert all(offset + page_aligned(size) <= at or at + s <= offset for at, s in used.items())
                used[offset] = page_aligned(size)
        else:
            offset = sorted(used)[pick % len(used)]
            extents.free(offset, used.pop(offset))
        assert extents.free_bytes == extents.capacity_bytes - sum(used.values())
    for offset, size in used.items():
        extents.free(offset, size)
    assert largest_hole(extents) == extents.capacity_bytes


def test_largest_gap_is_found_between_before_or_after_used_extents() -> None:
    assert max(end - start for start, end in gaps(10 * PAGE, [])) == 10 * PAGE
    assert max(end - start for start, end in gaps(10 * PAGE, [(0, 1)])) == 9 * PAGE
    assert max(end - start for start, end in gaps(10 * PAGE, [(6 * PAGE, PAGE), (2 * PAGE, PAGE)])) == 3 * PAGE
