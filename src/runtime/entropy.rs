//! Random numbers from the kernel. The protocol generates none itself, and receives them as inputs.

pub fn random_u64() -> u64 {
    getrandom::u64().expect("getrandom works after boot")
}

pub fn random_u128() -> u128 {
    u128::from_le_bytes(random_bytes())
}

pub fn random_bytes<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).expect("getrandom works after boot");
    bytes
}
