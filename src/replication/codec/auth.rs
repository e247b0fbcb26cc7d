//! Authentication with the cluster secret, which is never transmitted. Nodes prove that they know it with HMAC-SHA-256,
//! and encrypt gossip with XChaCha20-Poly1305 under a key derived from it.

use chacha20poly1305::{AeadInOut, XChaCha20Poly1305};
use hmac::{Hmac, KeyInit, Mac};
use sha2::{Digest, Sha256};

/// Size of a message authentication code (MAC) in bytes.
pub const MAC_BYTES: usize = 32;

/// Size of a challenge in bytes.
pub const CHALLENGE_BYTES: usize = 32;

/// Size of an encryption nonce in bytes.
pub const NONCE_BYTES: usize = 24;

/// Size of the authentication tag of an encrypted message, in bytes.
pub const TAG_BYTES: usize = 16;

/// The secret that all nodes of a cluster share. It is redacted in `Debug` output.
#[derive(Clone)]
pub struct Secret {
    /// The keys with which this node signs and encrypts.
    primary: Keys,
    /// Keys that are also accepted during a secret rotation.
    secondary: Option<Keys>,
}

/// Identifies the secret with which a connection was authenticated. It never leaves the process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SecretId([u8; 16]);

/// The keys that are derived from one secret.
#[derive(Clone)]
struct Keys {
    mac: Hmac<Sha256>,
    cipher: XChaCha20Poly1305,
}

impl Secret {
    /// Creates a secret from bytes of any length. Nodes without a configured secret use an empty one, which provides
    /// neither authentication nor confidentiality.
    pub fn new(secret: &[u8]) -> Secret {
        Secret { primary: Keys::new(secret), secondary: None }
    }

    /// Also accepts MACs and messages made with a `secondary` secret, which allows a rolling rotation. This node keeps
    /// signing and encrypting with the primary one.
    #[must_use]
    pub fn with_secondary(self, secondary: &[u8]) -> Secret {
        Secret { secondary: Some(Keys::new(secondary)), ..self }
    }

    /// Returns the id of the secret with which this node signs.
    pub fn id(&self) -> SecretId {
        let mac = self.sign("id", &[]);
        SecretId(std::array::from_fn(|index| mac[index]))
    }

    /// Returns the secret with which this node signs, on its own.
    #[must_use]
    pub fn primary(&self) -> Secret {
        Secret { primary: self.primary.clone(), secondary: None }
    }

    /// Returns each accepted secret on its own.
    pub fn accepted(&self) -> impl Iterator<Item = Secret> {
        self.keys().map(|keys| Secret { primary: keys.clone(), secondary: None })
    }

    /// Computes the MAC of `parts`, in order. `purpose` provides domain separation.
    pub fn sign(&self, purpose: &'static str, parts: &[&[u8]]) -> [u8; MAC_BYTES] {
        new_mac(&self.primary.mac, purpose, parts).finalize().into_bytes().into()
    }

    /// Verifies the MAC of `parts` in constant time.
    pub fn verify(&self, purpose: &'static str, parts: &[&[u8]], mac: &[u8]) -> bool {
        self.keys().any(|keys| new_mac(&keys.mac, purpose, parts).verify_slice(mac).is_ok())
    }

    /// Encrypts `text` in place, and returns the tag that authenticates `header` and `text`. Every message needs a
    /// fresh random `nonce`, because reusing one breaks the encryption.
    pub fn encrypt(&self, nonce: &[u8; NONCE_BYTES], header: &[u8], text: &mut [u8]) -> [u8; TAG_BYTES] {
        let tag = self.primary.cipher.encrypt_inout_detached(nonce.into(), header, text.into());
        tag.expect("the message is below 256 GB").into()
    }

    /// Decrypts `text` in place. Returns false and leaves `text` unchanged if the message was encrypted with another
    /// secret, or was tampered with.
    #[must_use]
    pub fn decrypt(&self, nonce: &[u8; NONCE_BYTES], header: &[u8], text: &mut [u8], tag: &[u8; TAG_BYTES]) -> bool {
        self.keys().any(|keys| {
            let decrypted = keys.cipher.decrypt_inout_detached(nonce.into(), header, text.into(), tag.into());
            decrypted.is_ok()
        })
    }

    fn keys(&self) -> impl Iterator<Item = &Keys> {
        std::iter::once(&self.primary).chain(&self.secondary)
    }
}

impl Keys {
    fn new(secret: &[u8]) -> Keys {
        let mac = Hmac::new_from_slice(secret).expect("HMAC takes keys of any length");
        let cipher = XChaCha20Poly1305::new(&new_mac(&mac, "encryption key", &[]).finalize().into_bytes());
        Keys { mac, cipher }
    }
}

/// Hashes bytes with SHA-256.
pub fn sha256(bytes: &[u8]) -> [u8; 32] {
    Sha256::digest(bytes).into()
}

fn new_mac(key: &Hmac<Sha256>, purpose: &'static str, parts: &[&[u8]]) -> Hmac<Sha256> {
    let mut mac = key.clone();
    for part in std::iter::once(purpose.as_bytes()).chain(parts.iter().copied()) {
        mac.update(&(part.len() as u64).to_le_bytes());
        mac.update(part);
    }
    mac
}

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("(secret)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mac_covers_secret_purpose_and_parts() {
        let secret = Secret::new(b"cluster");
        let mac = secret.sign("dial", &[b"ab", b"c"]);
        assert!(secret.verify("dial", &[b"ab", b"c"], &mac));
        assert!(!secret.verify("dial", &[b"a", b"bc"], &mac), "the boundaries between parts are covered");
        assert!(!secret.verify("accept", &[b"ab", b"c"], &mac));
        assert!(!secret.verify("dial", &[b"ab", b"c"], &mac[..31]));
        assert!(!Secret::new(b"other").verify("dial", &[b"ab", b"c"], &mac));
    }

    #[test]
    fn adjacent_rotation_steps_interoperate() {
        let steps = [
            Secret::new(b"old"),
            Secret::new(b"old").with_secondary(b"new"),
            Secret::new(b"new").with_secondary(b"old"),
            Secret::new(b"new"),
        ];
        let accepts = |one: &Secret, other: &Secret| {
            let mut text = *b"text";
            let tag = other.encrypt(&[1; NONCE_BYTES], b"header", &mut text);
            let is_decrypted = one.decrypt(&[1; NONCE_BYTES], b"header", &mut text, &tag);
            assert_eq!(is_decrypted, text == *b"text");
            assert_eq!(is_decrypted, one.verify("dial", &[b"a"], &other.sign("dial", &[b"a"])));
            is_decrypted
        };
        for pair in steps.windows(2) {
            assert!(accepts(&pair[0], &pair[1]) && accepts(&pair[1], &pair[0]));
        }
        assert!(!accepts(&steps[0], &steps[3]) && !accepts(&steps[0], &steps[2]));
    }

    #[test]
    fn mac_matches_golden_bytes() {
        let mac = Secret::new(b"cluster").sign("dial", &[b"ab", b"c"]);
        assert_eq!(hex::encode(mac), "c5888325854a8d5d2038ba6ec9e4da305e4bfce9d72e77fda3021f0dc998d308");
    }
}
