//! Verifies the certificate of the remote side, for both clients and nodes.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_name;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};

use super::certificate::Certificate;
use super::error::rejected;
use super::roots::Roots;

/// Decides which certificates are accepted.
#[derive(Debug)]
pub(super) struct Verifier {
    /// The trusted CAs. `None` accepts every certificate; nodes then authenticate with the cluster secret, using a MAC
    /// that is bound to the TLS connection.
    pub roots: Option<Arc<Roots>>,
    pub names: Names,
}

/// The names for which a certificate must be valid.
#[derive(Debug)]
pub(super) enum Names {
    /// The host that was connected to, or any of these names.
    HostOr(Vec<ServerName<'static>>),
    /// Any name is accepted, because node addresses change and only nodes have certificates from the cluster's CA.
    Any,
}

impl Verifier {
    /// Checks that a certificate is trusted, and valid at `now`.
    fn check_trusted(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        self.roots.as_ref().map_or(Ok(()), |roots| roots.verify(certificate, intermediates, now))
    }

    /// Checks that a certificate is valid for a host.
    ///
    /// As in curl, the common name counts if there is no subjectAltName, but only in a pinned certificate, because the
    /// name constraints of a CA do not apply to common names.
    fn check_name(&self, der: &CertificateDer<'_>, name: &ServerName<'_>) -> Result<(), Error> {
        let Err(error) = verify_server_name(&ParsedCertificate::try_from(der)?, name) else { return Ok(()) };
        let Some(certificate) = Certificate::parse(der).filter(|certificate| !certificate.has_alt_names) else {
            return Err(error);
        };
        let is_pinned = self.roots.as_ref().is_some_and(|roots| roots.pinned(der).is_some());
        match certificate.subject.common_name() {
            Some(common_name) if is_pinned && matches_host(&common_name, name) => Ok(()),
            Some(common_name) if is_pinned => Err(CertificateError::NotValidForNameContext {
                expected: name.to_owned(),
                presented: vec![common_name],
            }
            .into()),
            _ => Err(rejected(format!("has no subjectAltName: issue it again with one for {}", name.to_str()))),
        }
    }
}

/// Returns whether a common name, whose first label may be `*`, matches a host.
fn matches_host(common_name: &str, host: &ServerName<'_>) -> bool {
    match (common_name.strip_prefix("*."), host) {
        (Some(domain), ServerName::DnsName(host)) => {
            host.as_ref().split_once('.').is_some_and(|(_, parent)| parent.eq_ignore_ascii_case(domain))
        }
        _ => common_name.eq_ignore_ascii_case(&host.to_str()),
    }
}

fn algorithms() -> WebPkiSupportedAlgorithms {
    super::provider().signature_verification_algorithms
}

/// Implements the signature methods that both verifier traits of rustls have.
macro_rules! signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls12_signature(message, certificate, signature, &algorithms())
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls13_signature(message, certificate, signature, &algorithms())
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            algorithms().supported_schemes()
        }
    };
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.check_trusted(certificate, intermediates, now)?;
        if let Names::HostOr(names) = &self.names
            && !names.iter().any(|name| self.check_name(certificate, name).is_ok())
        {
            self.check_name(certificate, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    signatures!();
}

/// Verifies nodes that connect to this one. Their certificates need not have the clientAuth extended key usage, which
/// public CAs no longer include.
impl ClientCertVerifier for Verifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.check_trusted(certificate, intermediates, now)?;
        Ok(ClientCertVerified::assertion())
    }

    signatures!();
}
