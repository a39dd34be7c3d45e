//! The hash for placement and partitioning. Stored keys depend on its values, so it must never change; a test
//! holds golden values. Not for hash maps, and not resistant to adversarial input.
//!
//! 64-bit FNV-1a (Fowler, Noll, Vo) over the bytes, followed by the splitmix64 mixer (Steele, Lea, Flood
//! 2014), because the high bits of FNV-1a alone barely change on short inputs.

const FNV_OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
const FNV_PRIME: u64 = 0x0000_0100_0000_01b3;

/// The step between states of splitmix64: 2^64 divided by the golden ratio.
pub(crate) const GOLDEN_STEP: u64 = 0x9e37_79b9_7f4a_7c15;

/// A hash of `bytes` that is the same on every machine and in every version.
pub fn stable_hash(bytes: &[u8]) -> u64 {
    mix(fnv1a(bytes))
}

/// The hashes of `bytes`, and of `bytes` followed by `last`, in one pass.
pub fn stable_hash_both(bytes: &[u8], last: u8) -> (u64, u64) {
    let fnv = fnv1a(bytes);
    (mix(fnv), mix(fnv_step(fnv, &last)))
}

/// The plain 64-bit FNV-1a hash, for file formats that prescribe it.
#[inline]
pub fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(FNV_OFFSET_BASIS, fnv_step)
}

fn fnv_step(hash: u64, byte: &u8) -> u64 {
    (hash ^ u64::from(*byte)).wrapping_mul(FNV_PRIME)
}

/// The output function of splitmix64: a bijection whose every output bit depends on every
/// input bit.
pub(crate) const fn mix(value: u64) -> u64 {
    let value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}
