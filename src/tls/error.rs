//! Turns the errors of rustls into messages that say what is wrong and how to fix it.

use std::fmt;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::UnixTime;
use rustls::{AlertDescription, CertificateError, Error, OtherError};

/// Why TLS has failed for a client. It is the payload of an [`io::Error`], and distinguishes a failed handshake from an
/// unreachable address.
#[derive(Debug, thiserror::Error)]
#[error("TLS error: {0}")]
pub struct TlsError(String);

/// Why a certificate, key or CA file cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}: {reason}", path.display())]
pub struct FileError {
    /// The file.
    pub path: PathBuf,
    /// What is wrong with it.
    pub reason: String,
}

impl FileError {
    pub(super) fn new(path: &Path, reason: impl fmt::Display) -> FileError {
        FileError { path: path.to_owned(), reason: reason.to_string() }
    }
}

/// Why a certificate is rejected. The text completes a sentence that starts with "the certificate".
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Rejection(String);

/// Rejects a certificate for a reason that rustls has no error for. `reason` completes a sentence that starts with "the
/// certificate".
pub(super) fn rejected(reason: String) -> Error {
    CertificateError::Other(OtherError(Arc::new(Rejection(reason)))).into()
}

/// Wraps an explanation of the error in a [`TlsError`].
pub(super) fn as_tls_error(error: io::Error) -> io::Error {
    io::Error::new(error.kind(), TlsError(with_context(error).to_string()))
}

/// Replaces the message of a TLS error with an explanation. Other errors are returned unchanged.
pub(super) fn with_context(error: io::Error) -> io::Error {
    match error.get_ref().and_then(|cause| cause.downcast_ref::<Error>()) {
        Some(cause) => io::Error::new(error.kind(), describe(cause)),
        None => error,
    }
}

/// Describes a TLS error. The description refers to the remote side as "it".
pub(super) fn describe(error: &Error) -> String {
    match error {
        Error::InvalidCertificate(error) => format!("its certificate {}", describe_certificate_error(error)),
        Error::AlertReceived(alert) => describe_alert(*alert),
        Error::InvalidMessage(_) => "it does not speak TLS".to_owned(),
        Error::NoCertificatesPresented => "it presented no certificate".to_owned(),
        Error::PeerIncompatible(_) => "it does not support TLS 1.3".to_owned(),
        other => other.to_string(),
    }
}

/// Describes what is wrong with a certificate. The text completes a sentence that starts with "the certificate".
pub(super) fn describe_certificate_error(error: &CertificateError) -> String {
    match error {
        CertificateError::ExpiredContext { time, not_after } => {
            format!("expired {} ago: renew it", format_duration(since(*not_after, *time)))
        }
        CertificateError::NotValidYetContext { time, not_before } => {
            format!("is not valid yet, only in {}: check the clocks", format_duration(since(*time, *not_before)))
        }
        CertificateError::NotValidForNameContext { expected, presented } => {
            let names: Vec<String> = presented.iter().map(|name| strip_name_type(name)).collect();
            format!("is for {}, and not for {}", names.join(", "), expected.to_str())
        }
        CertificateError::UnknownIssuer => {
            "is not signed by the given CA, or an intermediate certificate is missing from tls_cert".to_owned()
        }
        CertificateError::BadSignature => "is not signed by the given CA, but by another of the same name".to_owned(),
        CertificateError::UnsupportedSignatureAlgorithmContext { .. }
        | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => {
            "is signed with an unsupported algorithm, such as SHA-1 or ECDSA with SHA-512: use SHA-256".to_owned()
        }
        CertificateError::InvalidPurposeContext { .. } => {
            "depends on a CA whose extended key usage does not include serverAuth".to_owned()
        }
        CertificateError::BadEncoding => "is corrupt".to_owned(),
        CertificateError::Other(OtherError(cause)) if cause.is::<Rejection>() => cause.to_string(),
        CertificateError::Other(OtherError(cause)) => format!("is invalid: {cause}"),
        other => format!("is invalid: {other}"),
    }
}

fn describe_alert(alert: AlertDescription) -> String {
    match alert {
        AlertDescription::CertificateExpired => "it rejected this node's certificate: expired".to_owned(),
        AlertDescription::UnknownCA | AlertDescription::DecryptError => {
            "it rejected this node's certificate: not signed by its CA".to_owned()
        }
        AlertDescription::CertificateRequired => "it requires a client certificate".to_owned(),
        AlertDescription::ProtocolVersion => "it does not support TLS 1.3".to_owned(),
        other => format!("it aborted the TLS handshake: {other:?}"),
    }
}

/// Turns `DnsName("n1")` into `n1`, and `IpAddress(10.0.0.5)` into `10.0.0.5`.
fn strip_name_type(name: &str) -> String {
    let inside = name.split_once('(').and_then(|(_, rest)| rest.strip_suffix(')'));
    let inside = inside.unwrap_or(name).trim_matches('"');
    inside.parse().map_or_else(|_| inside.to_owned(), |address: IpAddr| address.to_string())
}

fn since(earlier: UnixTime, later: UnixTime) -> Duration {
    Duration::from_secs(later.as_secs().saturating_sub(earlier.as_secs()))
}

/// Formats a duration in the largest unit that gives a number of at least 2.
pub(super) fn format_duration(time: Duration) -> String {
    let seconds = time.as_secs();
    let (count, unit) = match seconds {
        172_800.. => (seconds / 86_400, "days"),
        7_200.. => (seconds / 3_600, "hours"),
        120.. => (seconds / 60, "minutes"),
        _ => (seconds, "seconds"),
    };
    format!("{count} {unit}")
}
