//! Reads the fields of an X.509 certificate (RFC 5280, §4.1) that rustls does not expose. They are used to monitor
//! expiry, to accept certificates that are trusted directly, and to explain why rustls rejects a certificate.

use std::fmt;

use rustls::pki_types::CertificateDer;

use super::der::{BOOLEAN, Element, OBJECT_IDENTIFIER, sequence};

// The tags of two optional fields of a certificate.
const VERSION: u8 = 0xa0;
const EXTENSIONS: u8 = 0xa3;

// Object identifiers, in their DER encoding.
const COMMON_NAME: &[u8] = b"\x55\x04\x03";
const SUBJECT_ALT_NAME: &[u8] = b"\x55\x1d\x11";
const BASIC_CONSTRAINTS: &[u8] = b"\x55\x1d\x13";
const EXTENDED_KEY_USAGE: &[u8] = b"\x55\x1d\x25";
const SERVER_AUTH: &[u8] = b"\x2b\x06\x01\x05\x05\x07\x03\x01";
const RSA: &[u8] = b"\x2a\x86\x48\x86\xf7\x0d\x01\x01\x01";
const RSA_PSS: &[u8] = b"\x2a\x86\x48\x86\xf7\x0d\x01\x01\x0a";
const DSA: &[u8] = b"\x2a\x86\x48\xce\x38\x04\x01";
const ED25519: &[u8] = b"\x2b\x65\x70";
const ED448: &[u8] = b"\x2b\x65\x71";
const ELLIPTIC_CURVE: &[u8] = b"\x2a\x86\x48\xce\x3d\x02\x01";
const P256: &[u8] = b"\x2a\x86\x48\xce\x3d\x03\x01\x07";
const P384: &[u8] = b"\x2b\x81\x04\x00\x22";
const P521: &[u8] = b"\x2b\x81\x04\x00\x23";
const SECP256K1: &[u8] = b"\x2b\x81\x04\x00\x0a";

/// The types of keys that a node can use, for error messages.
pub(super) const SUPPORTED_KEYS: &str = "ECDSA P-256 or P-384, Ed25519, or RSA with 2048, 3072 or 4096 bits";

/// A parsed certificate. Its signature has not been verified.
#[derive(Clone, Debug)]
pub(super) struct Certificate {
    pub der: CertificateDer<'static>,
    pub issuer: Name,
    pub subject: Name,
    /// Start of the validity period, in seconds since 1970.
    pub not_before: u64,
    /// End of the validity period, in seconds since 1970.
    pub not_after: u64,
    pub key: KeyType,
    pub is_ca: bool,
    pub has_alt_names: bool,
    is_version_1: bool,
    allows_server_auth: bool,
}

/// A distinguished name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Name {
    der: Vec<u8>,
    pub common_name: Option<String>,
}

/// The algorithm of a public key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeyType {
    Rsa { bits: usize },
    Supported(&'static str),
    Unsupported(&'static str),
}

impl Certificate {
    /// Parses a certificate in DER encoding. Returns `None` if it is malformed.
    pub(super) fn parse(der: &[u8]) -> Option<Certificate> {
        let fields = sequence(der)?.first()?.children()?;
        // Version 1 has no version field.
        let is_version_1 = fields.first()?.tag != VERSION;
        let [_serial, _signature, issuer, validity, subject, key, optional @ ..] =
            &fields[usize::from(!is_version_1)..]
        else {
            return None;
        };
        let validity = validity.children()?;
        let mut certificate = Certificate {
            der: der.to_vec().into(),
            issuer: Name::parse(issuer)?,
            subject: Name::parse(subject)?,
            not_before: validity.first()?.time()?,
            not_after: validity.get(1)?.time()?,
            key: KeyType::parse(key)?,
            is_ca: false,
            has_alt_names: false,
            is_version_1,
            allows_server_auth: true,
        };
        if let Some(extensions) = optional.iter().find(|field| field.tag == EXTENSIONS) {
            for extension in sequence(extensions.content)? {
                certificate.read_extension(&extension)?;
            }
        }
        Some(certificate)
    }

    fn read_extension(&mut self, extension: &Element<'_>) -> Option<()> {
        let [id, .., value] = extension.children()?[..] else { return None };
        match id.content {
            SUBJECT_ALT_NAME => self.has_alt_names = true,
            BASIC_CONSTRAINTS => {
                self.is_ca = matches!(sequence(value.content)?[..], [Element { tag: BOOLEAN, content: [0xff] }, ..]);
            }
            EXTENDED_KEY_USAGE => {
                self.allows_server_auth = sequence(value.content)?.iter().any(|usage| usage.content == SERVER_AUTH);
            }
            _ => {}
        }
        Some(())
    }

    /// Returns whether the certificate names itself as its issuer.
    pub(super) fn is_self_issued(&self) -> bool {
        self.issuer == self.subject
    }

    /// Returns why no node can use this certificate, regardless of its issuer. The text completes a sentence that
    /// starts with "the certificate".
    pub(super) fn defect(&self) -> Option<&'static str> {
        if self.is_version_1 {
            Some(
                "is an X.509 version 1 certificate, and version 3 is required: issue it again with a subjectAltName \
                 extension (`openssl x509 -req -extfile FILE`)",
            )
        } else if !self.allows_server_auth {
            Some("is not for servers: issue it again with serverAuth in its extended key usage")
        } else {
            None
        }
    }

    /// Returns whether the certificate may sign other certificates. Old version 1 roots lack the extensions that would
    /// declare this.
    pub(super) fn can_issue(&self) -> bool {
        self.is_ca || self.is_version_1
    }
}

impl Name {
    fn parse(name: &Element<'_>) -> Option<Name> {
        let mut common_name = None;
        for set in name.children()? {
            for attribute in set.children()? {
                if let [Element { content: COMMON_NAME, .. }, value] = attribute.children()?[..] {
                    common_name = Some(String::from_utf8_lossy(value.content).into_owned());
                }
            }
        }
        Some(Name { der: name.content.to_vec(), common_name })
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.common_name {
            Some(name) => write!(f, "{name:?}"),
            None => f.write_str("(no common name)"),
        }
    }
}

impl KeyType {
    /// Parses a `SubjectPublicKeyInfo`.
    fn parse(info: &Element<'_>) -> Option<KeyType> {
        let [algorithm, key] = info.children()?[..] else { return None };
        let algorithm = algorithm.children()?;
        Some(match algorithm.first()?.content {
            RSA => {
                // The first byte of a bit string counts its unused bits.
                let modulus = sequence(key.content.get(1..)?)?.first()?.content;
                KeyType::Rsa { bits: 8 * modulus.iter().skip_while(|byte| **byte == 0).count() }
            }
            ELLIPTIC_CURVE => match *algorithm.get(1)? {
                Element { content: P256, .. } => KeyType::Supported("an ECDSA key on the curve P-256"),
                Element { content: P384, .. } => KeyType::Supported("an ECDSA key on the curve P-384"),
                Element { content: P521, .. } => KeyType::Unsupported("an ECDSA key on the curve P-521"),
                Element { content: SECP256K1, .. } => KeyType::Unsupported("an ECDSA key on the curve secp256k1"),
                Element { tag: OBJECT_IDENTIFIER, .. } => KeyType::Unsupported("an ECDSA key on an uncommon curve"),
                _ => KeyType::Unsupported("an ECDSA key with explicit curve parameters"),
            },
            ED25519 => KeyType::Supported("an Ed25519 key"),
            ED448 => KeyType::Unsupported("an Ed448 key"),
            RSA_PSS => KeyType::Unsupported("an RSA-PSS key"),
            DSA => KeyType::Unsupported("a DSA key"),
            _ => KeyType::Unsupported("a key of an unknown algorithm"),
        })
    }

    /// Returns whether a node can verify signatures made with this type of key.
    pub(super) fn can_verify(self) -> bool {
        matches!(self, KeyType::Rsa { bits: 2_048..=8_192 } | KeyType::Supported(_))
    }

    /// Returns whether a node can sign with this type of key.
    pub(super) fn can_sign(self) -> bool {
        matches!(self, KeyType::Rsa { bits: 2_048 | 3_072 | 4_096 } | KeyType::Supported(_))
    }
}

impl fmt::Display for KeyType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            KeyType::Rsa { bits } => write!(f, "an RSA key of {bits} bits"),
            KeyType::Supported(name) | KeyType::Unsupported(name) => f.write_str(name),
        }
    }
}
