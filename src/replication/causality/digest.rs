//! Computes the seahash of a sequence of integers without buffering their bytes.

/// The initial state of [`seahash::hash`].
const INITIAL_STATE: [u64; 4] =
    [0x16f1_1fe8_9b0d_677c, 0xb480_a793_d8e6_c86c, 0x6fe2_e5aa_f078_ebc9, 0x14f9_94a4_c525_9381];

/// Hashes numbers one by one. The result equals [`seahash::hash`] of their little-endian bytes.
pub(crate) struct Digest(seahash::State);

impl Digest {
    pub(crate) fn new() -> Digest {
        let [a, b, c, d] = INITIAL_STATE;
        Digest(seahash::State::new(a, b, c, d))
    }

    /// Appends numbers to the hashed input.
    pub(crate) fn add<const N: usize>(mut self, numbers: [u64; N]) -> Digest {
        for number in numbers {
            self.0.push(number);
        }
        self
    }

    pub(crate) fn finish(self) -> u64 {
        self.0.finalize()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn digest_equals_seahash_of_bytes(numbers in prop::collection::vec(any::<u64>(), 0..20)) {
            let bytes: Vec<u8> = numbers.iter().flat_map(|number| number.to_le_bytes()).collect();
            let digest = numbers.iter().fold(Digest::new(), |digest, number| digest.add([*number]));
            prop_assert_eq!(digest.finish(), seahash::hash(&bytes));
        }
    }
}
