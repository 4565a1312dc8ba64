"""Loads and stores the tiles of the Triton kernels.

Each program handles a tile of ROWS quantization blocks. A vector operand (a `Row`) may span several tensors, so it is
passed as a table (the number of tensors, their bounds, their addresses) and a start offset. Only a tile's start offset
needs 64 bits.

Each block is padded, and cut into PARTS runs of LANES elements. A tile lists the first parts of all its blocks, then
the second parts, and so on: it is the flat form of the shape (PARTS, ROWS, LANES). Triton gives adjacent elements to
adjacent threads. So one thread has elements of all parts, and few threads repeat the work that a block needs only once,
such as its header. Memory is accessed in the flat form, in which the order of the threads is the same in every Triton.

A tile has `length` elements from offset `first`. `index` holds their offsets within it, and `inside` masks the padding.
These are separate arguments because Triton 3.2 has no tuples.

The host has checked that all addresses and bounds are multiples of VECTOR elements. Rounding them down to such
multiples changes nothing, and proves to the compiler that it may vectorize.
"""

import triton
import triton.language as tl

from ptcollect.kernels.triton_arithmetic import BF16, INT4, SQRT4, SQRT5, _narrow, _to_bits, _widen


@triton.jit
def _align_pointer(address: tl.tensor, DTYPE: tl.constexpr, VECTOR: tl.constexpr) -> tl.tensor:
    size: tl.constexpr = VECTOR * tl.pointer_type(DTYPE).element_ty.primitive_bitwidth // 8  # Triton 3.2 wraps DTYPE
    return tl.multiple_of((address.to(tl.int64) & -size).to(tl.pointer_type(DTYPE)), size)


@triton.jit
def _clamp_count(count: tl.tensor, limit: tl.tensor, VECTOR: tl.constexpr) -> tl.tensor:
    return tl.minimum(tl.maximum(count, 0), limit).to(tl.int32) // VECTOR * VECTOR


@triton.jit
def _list_offsets(
    PARTS: tl.constexpr, ROWS: tl.constexpr, LANES: tl.constexpr, BLOCK: tl.constexpr
) -> tuple[tl.tensor, tl.tensor]:
    """Return the offset of each element of a tile, and whether it is within its block and not padding."""
    place = tl.arange(0, PARTS * ROWS * LANES)
    column = place // (ROWS * LANES) * LANES + place % LANES
    return place // LANES % ROWS * BLOCK + column, column < BLOCK


@triton.jit
def _access(
    table: tl.tensor, first: tl.tensor, length: tl.tensor, index: tl.tensor, inside: tl.tensor, values: tl.tensor,
    BYTES: tl.constexpr, VECTOR: tl.constexpr, STORES: tl.constexpr,
) -> tl.tensor:  # fmt: skip
    """Load one tile of a vector that spans several tensors over `values`, or with `STORES`, write them to that tile.

    `table` holds the tensors' bounds and addresses. The tensors are accessed one at a time.
    """
    count = tl.load(table).to(tl.int32)
    leaf, beyond = count * 0, count
    while beyond - leaf > 1:
        middle = (leaf + beyond) // 2
        reached = tl.load(table + 1 + middle) <= first
        leaf, beyond = tl.where(reached, middle, leaf), tl.where(reached, beyond, middle)
    begin = tl.load(table + 1 + leaf) - first
    while begin < length:
        end, address = tl.load(table + 2 + leaf) - first, tl.load(table + 2 + count + leaf)
        mask = inside & (index >= _clamp_count(begin, length, VECTOR)) & (index < _clamp_count(end, length, VECTOR))
        pointers = _align_pointer(address - begin * BYTES, values.dtype, VECTOR) + index
        if STORES:
            tl.store(pointers, values, mask)
        else:
            values = tl.load(pointers, mask, values)
        leaf, begin = leaf + 1, end
    return values


@triton.jit
def _load_row(
    table: tl.tensor, first: tl.tensor, length: tl.tensor, index: tl.tensor, inside: tl.tensor,
    BYTES: tl.constexpr, VECTOR: tl.constexpr,
) -> tl.tensor:  # fmt: skip
    """Load one tile of a vector of float32 or of bfloat16, with zeros as its padding."""
    zeros = tl.zeros(index.shape, tl.float32 if BYTES == 4 else tl.int16)
    values = _access(table, first, length, index, inside, zeros, BYTES, VECTOR, False)
    return values if BYTES == 4 else _widen(values, BF16)


@triton.jit
def _store_row(
    table: tl.tensor, first: tl.tensor, length: tl.tensor, index: tl.tensor, inside: tl.tensor, values: tl.tensor,
    BYTES: tl.constexpr, VECTOR: tl.constexpr,
) -> None:  # fmt: skip
    stored = values if BYTES == 4 else _narrow(values, BF16, False)
    _access(table, first, length, index, inside, stored, BYTES, VECTOR, True)


@triton.jit
def _load_nibbles(
    codes: tl.tensor, first: tl.tensor, index: tl.tensor, inside: tl.tensor, numel: tl.tensor,
    GROUP: tl.constexpr, VECTOR: tl.constexpr,
) -> tl.tensor:  # fmt: skip
    """Load one tile of packed int4 codes.

    The first half of a group is in the low nibbles of its bytes, and the second half in the high ones.
    """
    origin = first // GROUP * GROUP
    index += (first - origin).to(tl.int32)
    group = index // GROUP
    half = (tl.minimum(tl.minimum(numel - origin, 1 << 30).to(tl.int32) - group * GROUP, GROUP) + 1) // 2
    low = index < group * GROUP + half
    offset = index - (group * (GROUP // 2) + tl.where(low, 0, half))
    offset = tl.max_contiguous(tl.multiple_of(offset, VECTOR), VECTOR)  # halves are multiples of it too
    byte = tl.load(_align_pointer(codes + origin // 2, tl.int8, VECTOR) + offset, inside, 0).to(tl.int32)
    return tl.where(low, byte << 28 >> 28, byte >> 4)


@triton.jit
def _locate_pairs(
    codes: tl.tensor, first: tl.tensor, length: tl.tensor,
    PARTS: tl.constexpr, ROWS: tl.constexpr, LANES: tl.constexpr, BLOCK: tl.constexpr, VECTOR: tl.constexpr,
) -> tuple[tl.tensor, tl.tensor]:  # fmt: skip
    """Return the byte pointers and the mask for one tile of sqrt4 codes. Each byte holds two adjacent codes."""
    size: tl.constexpr = (VECTOR + 1) // 2  # bytes per access
    byte, is_in_block = _list_offsets(PARTS, ROWS, LANES // 2, BLOCK // 2)
    mask = is_in_block & (byte < (length + 1) // 2 // size * size)
    return _align_pointer(codes + first // 2, tl.int8, size) + byte, mask


@triton.jit
def _split_pairs(x: tl.tensor) -> tuple[tl.tensor, tl.tensor]:
    """Return the even and the odd elements of `x`."""
    even, odd = tl.split(tl.reshape(x, (x.numel // 2, 2)))
    return even, odd


@triton.jit
def _load_five_bits(
    codes: tl.tensor, first: tl.tensor, length: tl.tensor,
    PARTS: tl.constexpr, ROWS: tl.constexpr, LANES: tl.constexpr, BLOCK: tl.constexpr,
) -> tl.tensor:  # fmt: skip
    """Load one tile of sqrt5 codes. Four of them take 20 bits, which begin at a byte or in its middle."""
    quartet, is_in_block = _list_offsets(PARTS, ROWS, LANES // 4, BLOCK // 4)
    byte = quartet * 5 >> 1
    remaining = tl.where(is_in_block, (length * 5 + 7) // 8 - byte, 0)
    pointers = codes + first // 8 * 5 + byte
    word = tl.zeros(byte.shape, tl.int32)
    for position in tl.static_range(3):
        word |= tl.load(pointers + position, remaining > position, 0).to(tl.uint8).to(tl.int32) << 8 * position
    word >>= (quartet & 1) * 4
    return tl.interleave(tl.interleave(word << 27, word << 17), tl.interleave(word << 22, word << 12)) >> 27


@triton.jit
def _store_five_bits(
    codes: tl.tensor, first: tl.tensor, length: tl.tensor, values: tl.tensor,
    PARTS: tl.constexpr, ROWS: tl.constexpr, LANES: tl.constexpr, BLOCK: tl.constexpr,
) -> None:  # fmt: skip
    """Store the lowest five bits of the `values` of one tile. Eight of them fill five bytes."""
    even, odd = _split_pairs(values & 31)
    even, odd = _split_pairs(even + odd * 32)
    # In the order of memory, adjacent threads write adjacent bytes.
    low, high = _split_pairs(tl.permute(tl.reshape(even + odd * 1024, (PARTS, ROWS, LANES // 4)), (1, 0, 2)))
    octet, is_in_block = _list_offsets(1, ROWS, PARTS * LANES // 8, BLOCK // 8)
    size = (length + 1) // 2 + (length + 7) // 8  # as in `Format.count_bytes`
    remaining = tl.where(is_in_block, size - octet * 5, 0)
    pointers = codes + first // 8 * 5 + octet * 5
    word = low | high << 20
    for position in tl.static_range(4):
        tl.store(pointers + position, (word >> 8 * position).to(tl.int8), remaining > position)
    tl.store(pointers + 4, (high >> 12).to(tl.int8), remaining > 4)


@triton.jit
def _load_values(
    codes: tl.tensor, first: tl.tensor, length: tl.tensor, index: tl.tensor, inside: tl.tensor, numel: tl.tensor,
    KIND: tl.constexpr, GROUP: tl.constexpr,
    PARTS: tl.constexpr, ROWS: tl.constexpr, LANES: tl.constexpr, BLOCK: tl.constexpr, VECTOR: tl.constexpr,
) -> tl.tensor:  # fmt: skip
    """Load the codes or the 16-bit floats of one tile from the byte pointer `codes`, and return them as floats."""
    if KIND >= BF16:
        values = _widen(tl.load(_align_pointer(codes + 2 * first, tl.int16, VECTOR) + index, inside, 0), KIND)
    elif KIND == SQRT5:
        values = _load_five_bits(codes, first, length, PARTS, ROWS, LANES, BLOCK)
    elif KIND == SQRT4:
        pointers, mask = _locate_pairs(codes, first, length, PARTS, ROWS, LANES, BLOCK, VECTOR)
        byte = tl.load(pointers, mask, 0).to(tl.int32)
        values = tl.interleave(byte << 28 >> 28, byte >> 4)
    elif KIND == INT4:
        values = _load_nibbles(codes, first, index, inside, numel, GROUP, VECTOR)
    else:
        values = tl.load(_align_pointer(codes + first, tl.int8, VECTOR) + index, inside, 0)
    return values.to(tl.float32)


@triton.jit
def _store_codes(
    codes: tl.tensor, first: tl.tensor, length: tl.tensor, index: tl.tensor, inside: tl.tensor, values: tl.tensor,
    KIND: tl.constexpr,
    PARTS: tl.constexpr, ROWS: tl.constexpr, LANES: tl.constexpr, BLOCK: tl.constexpr, VECTOR: tl.constexpr,
) -> None:  # fmt: skip
    """Store the low bits of the `values` of one tile at the byte pointer `codes`. Those of int4 take a byte each."""
    if KIND == SQRT5:
        _store_five_bits(codes, first, length, values, PARTS, ROWS, LANES, BLOCK)
    elif KIND == SQRT4:
        low, high = _split_pairs(values)
        pointers, mask = _locate_pairs(codes, first, length, PARTS, ROWS, LANES, BLOCK, VECTOR)
        tl.store(pointers, (low & 15 | high << 4).to(tl.int8), mask)
    else:
        tl.store(_align_pointer(codes + first, tl.int8, VECTOR) + index, values.to(tl.int8), inside)


@triton.jit
def _load_scales(packet: tl.tensor, blocks: tl.tensor, exists: tl.tensor, KIND: tl.constexpr) -> tl.tensor:
    if KIND == SQRT5 or KIND == SQRT4:
        scales = _widen(tl.load(_align_pointer(packet, tl.int16, 1) + blocks, exists, 0), BF16)
    else:
        scales = tl.load(_align_pointer(packet, tl.float32, 1) + blocks, exists, 0.0)
    return scales


@triton.jit
def _store_scales(
    packet: tl.tensor, blocks: tl.tensor, exists: tl.tensor, scales: tl.tensor, KIND: tl.constexpr
) -> None:
    if KIND == SQRT5 or KIND == SQRT4:
        tl.store(_align_pointer(packet, tl.int16, 1) + blocks, (_to_bits(scales) >> 16).to(tl.int16), exists)
    else:
        tl.store(_align_pointer(packet, tl.float32, 1) + blocks, scales, exists)
