//! The trust store: the certificates in a CA file, and the verification of certificate chains against them.

use std::path::Path;
use std::time::Duration;

use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, Error, RootCertStore};

use super::certificate::{Certificate, SUPPORTED_KEYS};
use super::error::{FileError, rejected};
use super::pem;

/// The trusted certificates.
#[derive(Debug)]
pub(super) struct Roots {
    store: RootCertStore,
    certificates: Vec<Certificate>,
}

impl Roots {
    /// Creates a trust store that trusts nothing.
    pub(super) fn empty() -> Roots {
        Roots { store: RootCertStore::empty(), certificates: vec![] }
    }

    /// Reads a CA file.
    pub(super) fn load(path: &Path) -> Result<Roots, FileError> {
        Roots::new(pem::read_certificates(path)?).map_err(|reason| FileError::new(path, reason))
    }

    /// Trusts these certificates. Fails with an explanation if one is corrupt.
    pub(super) fn new(certificates: Vec<CertificateDer<'_>>) -> Result<Roots, String> {
        let mut roots = Roots::empty();
        for (index, der) in certificates.into_iter().enumerate() {
            roots.add(der).map_err(|error| format!("its certificate number {} is corrupt: {error}", index + 1))?;
        }
        Ok(roots)
    }

    fn add(&mut self, der: CertificateDer<'_>) -> Result<(), Error> {
        let certificate = Certificate::parse(&der).ok_or(CertificateError::BadEncoding)?;
        // rustls ignores the basic constraints of a trust anchor, so a pinned leaf could sign for any host.
        if certificate.can_issue() {
            self.store.add(der)?;
        }
        self.certificates.push(certificate);
        Ok(())
    }

    pub(super) fn count(&self) -> usize {
        self.certificates.len()
    }

    /// Returns the certificate if the CA file itself contains it (pinning), as is usual for self-signed ones.
    pub(super) fn pinned(&self, der: &CertificateDer<'_>) -> Option<&Certificate> {
        self.certificates.iter().find(|certificate| certificate.der == *der)
    }

    /// Returns the trusted certificates whose subject matches this certificate's issuer.
    pub(super) fn issuers_of(&self, certificate: &Certificate) -> impl Iterator<Item = &Certificate> {
        self.certificates.iter().filter(move |ca| ca.subject == certificate.issuer)
    }

    /// Checks that a server's certificate is trusted, and valid at `now`. Its names are not checked.
    ///
    /// As in curl, a pinned certificate needs no issuer, and may be marked as a CA, like those from `openssl req
    /// -x509`.
    pub(super) fn verify(
        &self,
        der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        if let Some(certificate) = self.pinned(der) {
            return verify_pinned(certificate, now);
        }
        let algorithms = super::provider().signature_verification_algorithms.all;
        ParsedCertificate::try_from(der)
            .and_then(|leaf| {
                verify_server_cert_signed_by_trust_anchor(&leaf, &self.store, intermediates, now, algorithms)
            })
            .map_err(|error| self.diagnose(der, intermediates, now).map_or(error, rejected))
    }

    /// Explains a rejection for which rustls reports a vague or misleading error.
    fn diagnose(&self, der: &[u8], intermediates: &[CertificateDer<'_>], now: UnixTime) -> Option<String> {
        let leaf = Certificate::parse(der)?;
        if let Some(defect) = leaf.defect() {
            return Some(defect.to_owned());
        }
        if leaf.is_self_issued() {
            return Some(
                "is self-signed, and not in the given CA file: use the certificate itself as the CA".to_owned(),
            );
        }
        if leaf.is_ca {
            return Some("is marked as a CA: issue it again with basicConstraints = CA:FALSE".to_owned());
        }
        let chain = path_from(leaf, intermediates, Some(self));
        for issuer in &chain[1..] {
            let problem = if !issuer.is_ca {
                "is not marked as a CA (basicConstraints)"
            } else if issuer.not_after < now.as_secs() {
                "has expired"
            } else if issuer.not_before > now.as_secs() {
                "is not valid yet"
            } else {
                continue;
            };
            return Some(format!("depends on the intermediate certificate {}, which {problem}", issuer.subject));
        }
        let top = chain.last()?;
        if self.issuers_of(top).next().is_some() && !self.issuers_of(top).any(Certificate::can_issue) {
            return Some(format!("is issued by {}, which is not marked as a CA (basicConstraints)", top.issuer));
        }
        let mut issuers = chain[1..].iter().chain(self.issuers_of(top));
        let Certificate { subject, key, .. } = issuers.find(|issuer| !issuer.key.can_verify())?;
        Some(format!("depends on the CA {subject}, which has {key}. That is not supported: use {SUPPORTED_KEYS}"))
    }

    /// Returns the trusted certificate that signed `top`, the last certificate on the path of `chain`. A bundle may
    /// contain both an old and a renewed certificate of a CA, so the one that expires last is chosen.
    pub(super) fn signer(
        &self,
        chain: &[CertificateDer<'_>],
        top: &Certificate,
        time: UnixTime,
    ) -> Option<Certificate> {
        let has_signed = |ca: &&Certificate| {
            let mut alone = Roots::empty();
            alone.add(ca.der.clone()).and_then(|()| alone.verify(&chain[0], &chain[1..], time)).is_ok()
        };
        self.issuers_of(top)
            .filter(has_signed)
            .max_by_key(|ca| (ca.not_before <= time.as_secs(), ca.not_after))
            .cloned()
    }
}

fn verify_pinned(certificate: &Certificate, time: UnixTime) -> Result<(), Error> {
    let not_before = unix_time(certificate.not_before);
    let not_after = unix_time(certificate.not_after);
    if let Some(defect) = certificate.defect() {
        Err(rejected(defect.to_owned()))
    } else if time < not_before {
        Err(CertificateError::NotValidYetContext { time, not_before }.into())
    } else if time > not_after {
        Err(CertificateError::ExpiredContext { time, not_after }.into())
    } else {
        Ok(())
    }
}

/// Builds the certification path from `leaf` through `intermediates` by issuer name, up to but excluding a trusted CA.
/// The path starts with `leaf`. Signatures are not verified.
pub(super) fn path_from(
    leaf: Certificate,
    intermediates: &[CertificateDer<'_>],
    roots: Option<&Roots>,
) -> Vec<Certificate> {
    let mut unused: Vec<Certificate> = intermediates.iter().filter_map(|der| Certificate::parse(der)).collect();
    unused.sort_by_key(|certificate| certificate.not_after);
    let mut path = vec![leaf];
    loop {
        let last = &path[path.len() - 1];
        if last.is_self_issued() || roots.is_some_and(|roots| roots.issuers_of(last).next().is_some()) {
            return path;
        }
        match unused.iter().rposition(|issuer| issuer.subject == last.issuer) {
            Some(index) => path.push(unused.remove(index)),
            None => return path,
        }
    }
}

pub(super) fn unix_time(seconds: u64) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_secs(seconds))
}
