//! Reads certificates and keys in PEM format, and recognizes other formats that operators may supply by mistake.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use encoding_rs_io::DecodeReaderBytesBuilder;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use x509_cert::der::{AnyRef, Decode};

use super::certificate::Certificate;
use super::error::FileError;

/// Maximum size of a file in bytes. The bundle of all public CAs is about a quarter of this.
const MAX_FILE_BYTES: u64 = 1024 * 1024;

const ENCRYPTED: &str = "its private key is encrypted with a passphrase: decrypt it with `openssl pkey -in FILE`";

/// Markers that identify a file's format, each with a description of that format. The first match wins.
const CONTENTS: [(&str, &str); 11] = [
    ("CERTIFICATE REQUEST-----", "a certificate signing request (CSR): use the certificate that the CA issues for it"),
    ("BEGIN TRUSTED CERTIFICATE-----", "a certificate with trust settings: convert it with `openssl x509 -in FILE`"),
    ("BEGIN PKCS7-----", "a PKCS#7 bundle: extract the certificates with `openssl pkcs7 -print_certs -in FILE`"),
    ("BEGIN OPENSSH PRIVATE KEY-----", "an OpenSSH key: convert a copy with `ssh-keygen -p -m PKCS8 -f FILE`"),
    ("BEGIN DSA PRIVATE KEY-----", "a DSA key, which TLS 1.3 does not support"),
    ("BEGIN CERTIFICATE-----", "a certificate: check that the certificate and the key are not swapped"),
    ("PRIVATE KEY-----", "a private key: check that the certificate and the key are not swapped"),
    ("PUBLIC KEY-----", "only a public key"),
    ("PARAMETERS-----", "only the parameters of an algorithm"),
    ("BEGIN X509 CRL-----", "a certificate revocation list"),
    ("LS0tLS1CRUdJT", "PEM text that is encoded in base64 once more: decode it with `base64 -d`"),
];

/// Reads all certificates in a file, in order. Fails if there is none.
pub(super) fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, FileError> {
    parse_certificates(&read(path)?).map_err(|reason| FileError::new(path, reason))
}

/// Parses all certificates in PEM text, in order. Fails with an explanation if there is none.
pub(super) fn parse_certificates(bytes: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let bytes = &decode(bytes);
    let error = match CertificateDer::pem_slice_iter(bytes).collect::<Result<Vec<_>, _>>() {
        Ok(found) if !found.is_empty() => return Ok(found),
        Ok(_) => pem::Error::NoItemsFound,
        Err(error) => error,
    };
    Err(explain("certificate", bytes, &error))
}

/// Reads the private key from a file.
pub(super) fn read_key(path: &Path) -> Result<PrivateKeyDer<'static>, FileError> {
    let bytes = decode(&read(path)?);
    PrivateKeyDer::from_pem_slice(&bytes).map_err(|error| FileError::new(path, explain("private key", &bytes, &error)))
}

/// Explains why a file does not contain the `wanted` item, without quoting its possibly secret contents.
fn explain(wanted: &str, bytes: &[u8], error: &pem::Error) -> String {
    let text = String::from_utf8_lossy(bytes);
    let is_missing = matches!(error, pem::Error::NoItemsFound);
    // The headers of a legacy encrypted key are a syntax error for the PEM parser.
    if (!is_missing && text.contains("Proc-Type: 4,ENCRYPTED"))
        || (wanted == "private key" && text.contains("BEGIN ENCRYPTED PRIVATE KEY"))
    {
        return ENCRYPTED.to_owned();
    }
    let has_lost_lines = text.lines().any(|line| line.matches("-----").count() > 2 || line.contains(" -----BEGIN"));
    if has_lost_lines {
        return "its PEM text is indented or has lost its line breaks: BEGIN and END must each start a line".to_owned();
    }
    match error {
        pem::Error::NoItemsFound => match identify_contents(bytes, &text) {
            Some(found) => format!("it has no {wanted} in PEM format. It holds {found}"),
            None if text.trim().is_empty() => "the file is empty".to_owned(),
            None => format!("it has no {wanted} in PEM format"),
        },
        pem::Error::MissingSectionEnd { .. } => "it is truncated: a PEM section has no END line".to_owned(),
        _ => "it is corrupt: a PEM section has an invalid BEGIN line or invalid base64".to_owned(),
    }
}

/// Describes the contents of a file, if its format is recognized.
fn identify_contents(bytes: &[u8], text: &str) -> Option<&'static str> {
    if Certificate::parse(bytes).is_some() {
        return Some("a certificate in binary DER format: convert it with `openssl x509 -inform DER -in FILE`");
    }
    let Ok(elements) = Vec::<AnyRef<'_>>::from_der(bytes) else {
        return CONTENTS.iter().find(|(marker, _)| text.contains(marker)).map(|(_, contents)| *contents);
    };
    // The first element is the version: 3 for PKCS#12, and 0 or 1 for private keys.
    Some(match elements.first()?.decode_as::<u8>() {
        Ok(3) => "a PKCS#12 archive: extract the certificate and the key with `openssl pkcs12 -nodes -in FILE`",
        Ok(_) => "a private key in binary DER format: convert it with `openssl pkey -inform DER -in FILE`",
        Err(_) => "binary DER data, such as an encrypted key or a signing request: convert it to unencrypted PEM",
    })
}

fn read(path: &Path) -> Result<Vec<u8>, FileError> {
    let mut bytes = Vec::new();
    File::open(path)
        .and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes))
        .map_err(|error| FileError::new(path, error))?;
    if bytes.len() as u64 > MAX_FILE_BYTES {
        return Err(FileError::new(path, format!("the file has more than {MAX_FILE_BYTES} bytes")));
    }
    Ok(bytes)
}

/// Returns a text as UTF-8 without a byte order mark. Input without such a mark stays as it is, even if it is binary.
fn decode(bytes: &[u8]) -> Vec<u8> {
    let mut text = Vec::new();
    let mut decoder = DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(bytes);
    decoder.read_to_end(&mut text).expect("reading from memory cannot fail");
    text
}
