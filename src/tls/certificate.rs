//! Reads the fields of an X.509 certificate (RFC 5280, §4.1) that rustls does not expose. They are used to monitor
//! expiry, to accept certificates that are trusted directly, and to explain why rustls rejects a certificate.

use std::fmt;

use rustls::pki_types::CertificateDer;
use x509_cert::certificate::{CertificateInner, Raw, Version};
use x509_cert::der::Decode;
use x509_cert::der::asn1::{ObjectIdentifier, UintRef};
use x509_cert::der::oid::db::{rfc4519, rfc5280, rfc5912, rfc8410};
use x509_cert::ext::pkix::{BasicConstraints, ExtendedKeyUsage};
use x509_cert::spki::SubjectPublicKeyInfoOwned;

/// The curve secp256k1 (SEC 2, §A.2.1).
const SECP_256_K_1: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.132.0.10");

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
pub(super) struct Name(x509_cert::name::Name);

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
        let certificate = CertificateInner::<Raw>::from_der(der).ok()?;
        let fields = certificate.tbs_certificate();
        let constraints = fields.get_extension::<BasicConstraints>().ok()?;
        let usages = fields.get_extension::<ExtendedKeyUsage>().ok()?;
        let mut extensions = fields.extensions().into_iter().flatten();
        Some(Certificate {
            der: der.to_vec().into(),
            issuer: Name(fields.issuer().clone()),
            subject: Name(fields.subject().clone()),
            not_before: fields.validity().not_before.to_unix_duration().as_secs(),
            not_after: fields.validity().not_after.to_unix_duration().as_secs(),
            key: KeyType::of(fields.subject_public_key_info())?,
            is_ca: constraints.is_some_and(|(_, constraints)| constraints.ca),
            has_alt_names: extensions.any(|extension| extension.extn_id == rfc5280::ID_CE_SUBJECT_ALT_NAME),
            is_version_1: fields.version() == Version::V1,
            allows_server_auth: usages.is_none_or(|(_, usages)| usages.0.contains(&rfc5280::ID_KP_SERVER_AUTH)),
        })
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
    /// Returns the most specific common name, which is the last one.
    pub(super) fn common_name(&self) -> Option<String> {
        let attribute = self.0.iter().filter(|attribute| attribute.oid == rfc4519::COMMON_NAME).last()?;
        Some(String::from_utf8_lossy(attribute.value.value()).into_owned())
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.common_name() {
            Some(name) => write!(f, "{name:?}"),
            None => f.write_str("(no common name)"),
        }
    }
}

impl KeyType {
    /// Returns the type of a public key, or `None` if the key is malformed.
    fn of(key: &SubjectPublicKeyInfoOwned) -> Option<KeyType> {
        Some(match key.algorithm.oid {
            rfc5912::RSA_ENCRYPTION => {
                // The modulus comes first (RFC 8017, §A.1.1).
                let numbers = Vec::<UintRef<'_>>::from_der(key.subject_public_key.as_bytes()?).ok()?;
                KeyType::Rsa { bits: 8 * numbers.first()?.as_bytes().len() }
            }
            rfc5912::ID_EC_PUBLIC_KEY => match key.algorithm.parameters.as_ref()?.decode_as::<ObjectIdentifier>() {
                Ok(rfc5912::SECP_256_R_1) => KeyType::Supported("an ECDSA key on the curve P-256"),
                Ok(rfc5912::SECP_384_R_1) => KeyType::Supported("an ECDSA key on the curve P-384"),
                Ok(rfc5912::SECP_521_R_1) => KeyType::Unsupported("an ECDSA key on the curve P-521"),
                Ok(SECP_256_K_1) => KeyType::Unsupported("an ECDSA key on the curve secp256k1"),
                Ok(_) => KeyType::Unsupported("an ECDSA key on an uncommon curve"),
                Err(_) => KeyType::Unsupported("an ECDSA key with explicit curve parameters"),
            },
            rfc8410::ID_ED_25519 => KeyType::Supported("an Ed25519 key"),
            rfc8410::ID_ED_448 => KeyType::Unsupported("an Ed448 key"),
            rfc5912::ID_RSASSA_PSS => KeyType::Unsupported("an RSA-PSS key"),
            rfc5912::ID_DSA => KeyType::Unsupported("a DSA key"),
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
