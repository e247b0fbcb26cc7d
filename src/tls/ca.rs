//! A private certificate authority (CA) that issues the certificates of a cluster's nodes.

use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, date_time_ymd,
};

/// The validity period of the CA: 10 years. Replacing the CA requires new files on all nodes and clients.
const CA_VALIDITY: Duration = Duration::from_secs(3_650 * 86_400);

/// Certificates are backdated by this much, because other clocks may be behind.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(3_600);

/// The names that every certificate also covers, so that commands on the node's own machine can connect.
const LOOPBACK_NAMES: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// Why a certificate could not be issued.
#[derive(Debug, thiserror::Error)]
pub enum CaError {
    /// A name cannot be used as a subject alternative name.
    #[error("\"{0}\" is neither a host name nor an IP address")]
    Name(String),
    /// The key is corrupt, or the random number generator failed.
    #[error("{0}")]
    Key(#[from] rcgen::Error),
}

/// A certificate authority.
pub struct CertificateAuthority {
    key: KeyPair,
    params: CertificateParams,
}

/// A certificate and its private key, in PEM format.
pub struct IssuedCertificate {
    /// The certificate.
    pub certificate: String,
    /// The private key.
    pub key: String,
}

impl CertificateAuthority {
    /// Creates a CA with a new ECDSA P-256 key.
    ///
    /// # Errors
    /// [`CaError::Key`] if the key cannot be generated.
    pub fn generate() -> Result<CertificateAuthority, CaError> {
        CertificateAuthority::new(KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?)
    }

    /// Loads a CA from its private key, in PEM format.
    ///
    /// # Errors
    /// [`CaError::Key`] if the key cannot be parsed.
    pub fn with_key(pem: &str) -> Result<CertificateAuthority, CaError> {
        CertificateAuthority::new(KeyPair::from_pem(pem)?)
    }

    /// Derives the CA's name from its key, so that the name is stable and unique.
    fn new(key: KeyPair) -> Result<CertificateAuthority, CaError> {
        let mut params = valid_for(CA_VALIDITY);
        let id = hex::encode(&params.key_identifier(&key)[..4]);
        params.distinguished_name.push(DnType::CommonName, format!("sloop CA {id}"));
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        Ok(CertificateAuthority { key, params })
    }

    /// Returns the CA's own self-signed certificate and its key.
    ///
    /// # Errors
    /// [`CaError::Key`] if signing fails.
    pub fn self_signed(&self) -> Result<IssuedCertificate, CaError> {
        let certificate = self.params.self_signed(&self.key)?.pem();
        Ok(IssuedCertificate { certificate, key: self.key.serialize_pem() })
    }

    /// Issues a certificate with a new key for these host names and IP addresses, and for the loopback names.
    ///
    /// # Errors
    /// [`CaError::Name`] if a name is invalid, and [`CaError::Key`] if generating the key or signing fails.
    pub fn issue(&self, names: &[&str], validity: Duration) -> Result<IssuedCertificate, CaError> {
        if let Some(invalid) = names.iter().find(|name| !is_host(name)) {
            return Err(CaError::Name((*invalid).to_owned()));
        }
        let mut alt_names: Vec<String> = names.iter().map(|&name| name.to_owned()).collect();
        alt_names.extend(LOOPBACK_NAMES.iter().filter(|name| !names.contains(name)).map(|&name| name.to_owned()));
        let mut params = valid_for(validity);
        params.subject_alt_names = CertificateParams::new(alt_names)?.subject_alt_names;
        params.distinguished_name.push(DnType::CommonName, names.first().copied().unwrap_or("sloop"));
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let certificate = params.signed_by(&key, &Issuer::from_params(&self.params, &self.key))?;
        Ok(IssuedCertificate { certificate: certificate.pem(), key: key.serialize_pem() })
    }
}

fn valid_for(validity: Duration) -> CertificateParams {
    #[expect(clippy::disallowed_methods, reason = "certificate validity is in wall clock time")]
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let mut params = CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.not_before = date_time_ymd(1970, 1, 1) + now.saturating_sub(MAX_CLOCK_SKEW);
    params.not_after = date_time_ymd(1970, 1, 1) + now + validity;
    params
}

/// Returns whether `text` is an IP address or looks like a host name. The first label may be the wildcard `*`.
fn is_host(text: &str) -> bool {
    let name = text.strip_prefix("*.").unwrap_or(text);
    let is_label =
        |label: &str| !label.is_empty() && label.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_'));
    text.parse::<IpAddr>().is_ok() || name.split('.').all(is_label)
}
