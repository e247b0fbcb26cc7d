//! `sloop tls init`: a CA and certificates for the nodes of a cluster.

use std::fs::{self, File, Permissions};
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use argh::FromArgs;
use sloop_tls::ca::{CertificateAuthority, IssuedCertificate};

use super::command::{CliError, CommandOutput};
use super::config::hostname;
use super::options::parse_bounded_duration;

const CA: &str = "ca";

/// Maximum validity period of a certificate.
const MAX_VALIDITY: Duration = Duration::from_secs(3_650 * 86_400);

/// Create TLS certificates.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "tls", help_triggers("-h", "--help"))]
pub(super) struct Command {
    #[argh(subcommand)]
    init: Init,
}

/// Create a CA and a certificate for each node. If the directory already contains a CA, it is reused, so the same
/// command adds nodes and renews certificates.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "init", help_triggers("-h", "--help"))]
struct Init {
    /// directory for the certificates and keys
    #[argh(positional, from_str_fn(crate::options::parse_path))]
    dir: PathBuf,
    /// one argument per node, listing its host names and IP addresses separated by commas (default: this machine)
    #[argh(positional)]
    nodes: Vec<String>,
    /// validity period of the node certificates (default: 365days)
    #[argh(option, default = "String::from(\"365days\")")]
    valid: String,
}

impl Command {
    pub(super) fn run(self) -> Result<CommandOutput, CliError> {
        let Init { dir, nodes, valid } = self.init;
        let valid = parse_bounded_duration("--valid", &valid, MAX_VALIDITY)?;
        let nodes = if nodes.is_empty() { vec![hostname()] } else { nodes };
        let nodes: Vec<Vec<&str>> = nodes.iter().map(|names| names.split(',').map(str::trim).collect()).collect();
        // The files of such a node would replace those of the CA, or the key of another node.
        if let Some(names) = nodes.iter().find(|names| names[0] == CA || names[0].ends_with("-key")) {
            let name = names[0];
            return Err(CliError::usage(format!(
                "a node cannot be named \"{name}\": its files would overwrite those of the CA or another node's key"
            )));
        }
        fs::create_dir_all(&dir).map_err(CliError::for_path(&dir))?;
        let (authority, is_new) = load_or_create_ca(&dir)?;
        let has_ca_certificate = path(&dir, CA, "").exists();
        let issue = |names: &Vec<&str>| authority.issue(names, valid).map_err(CliError::usage);
        let issued = nodes.iter().map(issue).collect::<Result<Vec<IssuedCertificate>, CliError>>()?;
        // The certificate may be missing even for an existing CA, if the disk filled up after its key was written.
        if !has_ca_certificate {
            write(&dir, CA, &authority.self_signed()?)?;
        }
        for (names, issued) in nodes.iter().zip(&issued) {
            write(&dir, names[0], issued)?;
        }
        Ok(summary(&dir, &nodes, is_new))
    }
}

/// Loads the CA in the directory, or creates one. Returns whether it is new.
fn load_or_create_ca(dir: &Path) -> Result<(CertificateAuthority, bool), CliError> {
    let (certificate, key) = (path(dir, CA, ""), path(dir, CA, "-key"));
    match fs::read_to_string(&key) {
        Ok(pem) => Ok((CertificateAuthority::with_key(&pem).map_err(CliError::for_path(&key))?, false)),
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(CliError::for_path(&key)(error)),
        Err(_) if certificate.exists() => Err(CliError::failure(format!(
            "{} has no key next to it: put {} there, or choose another directory for a new CA",
            certificate.display(),
            key.display()
        ))),
        Err(_) => Ok((CertificateAuthority::generate()?, true)),
    }
}

fn path(dir: &Path, name: &str, suffix: &str) -> PathBuf {
    dir.join(format!("{name}{suffix}.pem"))
}

/// Writes a certificate and its key. Existing files are replaced atomically.
fn write(dir: &Path, name: &str, issued: &IssuedCertificate) -> Result<(), CliError> {
    for (suffix, text, mode) in [("-key", &issued.key, 0o600), ("", &issued.certificate, 0o644)] {
        let path = path(dir, name, suffix);
        let temp = path.with_extension("new");
        let written = File::create(&temp).and_then(|mut file| {
            file.set_permissions(Permissions::from_mode(mode))?;
            file.write_all(text.as_bytes())?;
            file.sync_all()
        });
        written.and_then(|()| fs::rename(&temp, &path)).map_err(CliError::for_path(&path))?;
    }
    Ok(())
}

fn summary(dir: &Path, nodes: &[Vec<&str>], is_new: bool) -> CommandOutput {
    let mut output = CommandOutput::default();
    let ca = path(dir, CA, "");
    let made = if is_new { "created a CA: clients and nodes need" } else { "signed with the existing CA:" };
    output.line(&format!("{made} {}", ca.display()));
    for names in nodes {
        let (certificate, key) = (path(dir, names[0], ""), path(dir, names[0], "-key"));
        output.line(&format!("{}: tls_cert = {}, tls_key = {}", names[0], certificate.display(), key.display()));
    }
    output.line(&format!("Keep {} off the nodes: it signs certificates", path(dir, CA, "-key").display()));
    output
}
