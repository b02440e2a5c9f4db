//! Derives the CRC-32C of a whole file from those of its parts.
//!
//! Opening a snapshot does this once for each block. The function of the `crc32c` crate squares bit matrices, and takes
//! nearly as long as hashing the block. Multiplying polynomials gives the same result.

/// The Castagnoli polynomial. Here, as in a CRC, the highest bit is the coefficient of x^0.
const POLYNOMIAL: u32 = 0x82f6_3b78;

/// The polynomial x^8, which moves a CRC past one byte.
const ONE_BYTE: u32 = 1 << (31 - 8);

/// Returns the CRC of two concatenated parts, from the CRC of each and the length of the second.
pub(super) fn combine(first: u32, second: u32, second_bytes: usize) -> u32 {
    let mut moved = first;
    let mut step = ONE_BYTE;
    for bit in 0..usize::BITS - second_bytes.leading_zeros() {
        if second_bytes & (1 << bit) != 0 {
            moved = multiply(moved, step);
        }
        step = multiply(step, step);
    }
    moved ^ second
}

/// Multiplies two polynomials modulo [`POLYNOMIAL`].
fn multiply(left: u32, mut right: u32) -> u32 {
    let mut product = 0;
    for bit in (0..u32::BITS).rev() {
        product ^= right * ((left >> bit) & 1);
        right = (right >> 1) ^ (POLYNOMIAL * (right & 1));
    }
    product
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_combined_crc_is_that_of_the_concatenation(first: Vec<u8>, second: Vec<u8>) {
            let combined = combine(crc32c::crc32c(&first), crc32c::crc32c(&second), second.len());
            prop_assert_eq!(combined, crc32c::crc32c(&[first, second].concat()));
        }

        #[test]
        fn parts_of_any_length_combine_as_in_the_crc32c_crate(first: u32, second: u32, len in 1..=usize::MAX) {
            prop_assert_eq!(combine(first, second, len), crc32c::crc32c_combine(first, second, len));
        }
    }
}
