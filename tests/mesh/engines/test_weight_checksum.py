"""The checksum notices each change of the weights, and nothing else."""

import itertools

import pytest
import torch

from kvmesh.engines.weight_checksum import checksum_of, weights_of

DTYPES = [torch.float32, torch.bfloat16, torch.float8_e4m3fn, torch.uint8]
SHAPES = [(), (3,), (70, 1001), (4, 64, 256)]


def random_tensor(shape, dtype):
    return (torch.rand(shape, generator=torch.Generator().manual_seed(0)) * 100).to(dtype)


@pytest.mark.parametrize("dtype", DTYPES, ids=str)
@pytest.mark.parametrize("shape", SHAPES, ids=str)
@pytest.mark.parametrize("offset", [0, 1])
def test_each_flipped_bit_changes_the_checksum(rng, shape, dtype, offset):
    elements = torch.Size(shape).numel()
    tensor = random_tensor((offset + elements,), dtype)[offset:].view(shape)
    data = tensor.view(-1).view(torch.uint8)
    before = checksum_of([tensor])

    for index in (0, len(data) - 1, *(rng.randrange(len(data)) for _ in range(10))):
        bit = 1 << rng.randrange(8)
        data[index] ^= bit
        assert checksum_of([tensor]) != before
        data[index] ^= bit
    assert checksum_of([tensor]) == before


@pytest.mark.parametrize("dimension", [0, 1])
def test_weights_that_change_places_change_the_checksum(dimension):
    tensor = random_tensor((64, 2048), torch.float32)
    assert checksum_of([tensor.roll(2, dimension)]) != checksum_of([tensor])


def test_transposed_padded_and_expanded_tensors_are_read_whole():
    base = random_tensor((64, 512), torch.float32)
    views = [base.t(), base[:, :500], base[63:, 499:500].expand(8, 8)]
    before = [checksum_of([view]) for view in views]

    base[63, 499] += 1

    assert all(checksum_of([view]) != old for view, old in zip(views, before, strict=True))


def test_parameters_and_kv_scales_count_and_other_buffers_do_not():
    model = torch.nn.Linear(4, 4).requires_grad_(False)
    model.register_buffer("_k_scale", torch.tensor(1.0))
    model.register_buffer("workspace", torch.zeros(4))
    checksums = [checksum_of(weights_of(model))]

    for tensor in (model.workspace, model.bias, model._k_scale):
        tensor += 1
        checksums.append(checksum_of(weights_of(model)))

    assert [new != old for old, new in itertools.pairwise(checksums)] == [False, True, True]
