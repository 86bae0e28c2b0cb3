//! Work on all registers of a sketch at once. The loops are shaped so that the compiler turns them into vector instructions.

use super::REGISTER_BITS;

/// Groups of four registers that are unpacked at a time. Comparing each at once would take two thirds longer.
const BATCH: usize = 256;

/// Raises `registers`, of one byte each, to the `packed` ones of a dense sketch.
pub(super) fn merge(registers: &mut [u8], packed: &[u8]) {
    vectorised(
        #[inline(always)]
        || {
            for (registers, packed) in registers.chunks_mut(4 * BATCH).zip(packed.chunks(3 * BATCH)) {
                let mut unpacked = [[0u8; 4]; BATCH];
                for (values, group) in unpacked.iter_mut().zip(packed.as_chunks::<3>().0) {
                    values[0] = group[0] & 0x3f;
                    values[1] = (group[0] >> 6 | group[1] << 2) & 0x3f;
                    values[2] = (group[1] >> 4 | group[2] << 4) & 0x3f;
                    values[3] = group[2] >> 2;
                }
                for (register, value) in registers.iter_mut().zip(unpacked.as_flattened()) {
                    *register = (*register).max(*value);
                }
            }
        },
    );
}

/// Replaces the `packed` registers of a dense sketch.
pub(super) fn pack(packed: &mut [u8], registers: &[u8]) {
    vectorised(
        #[inline(always)]
        || {
            for (group, values) in packed.as_chunks_mut::<3>().0.iter_mut().zip(registers.as_chunks::<4>().0)
            {
                group[0] = values[0] | values[1] << 6;
                group[1] = values[1] >> 2 | values[2] << 4;
                group[2] = values[2] >> 4 | values[3] << 2;
            }
        },
    );
}

/// The number of `registers` with each value.
pub(super) fn histogram(registers: &[u8]) -> [u32; 1 << REGISTER_BITS] {
    // Neighbours are often equal, and would wait for each other at a common counter.
    let mut lanes = [[0u32; 1 << REGISTER_BITS]; 8];
    for values in registers.as_chunks::<8>().0 {
        for (lane, value) in lanes.iter_mut().zip(values) {
            lane[usize::from(value & 0x3f)] += 1;
        }
    }
    std::array::from_fn(|value| lanes.iter().map(|lane| lane[value]).sum())
}

/// Runs `work` with AVX2 if there is that. The basic instructions of x86-64 cannot shuffle bytes, and take six times as long.
fn vectorised(work: impl FnOnce()) {
    #[cfg(target_arch = "x86_64")]
    if is_x86_feature_detected!("avx2") {
        // SAFETY: the processor supports the instructions the function is compiled for.
        return unsafe { with_avx2(work) };
    }
    work();
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2")]
fn with_avx2(work: impl FnOnce()) {
    work();
}
