//! `sloop token add`: creates access tokens for clients.

use std::fs::{self, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use argh::FromArgs;
use sloop_runtime::entropy;
use sloop_runtime::net::auth::{Grant, Permissions, TokenHash};

use super::command::{CliError, CommandOutput, print_stderr};
use super::config::{Layers, acl};

/// The prefix of every access token, which lets secret scanners recognise it.
pub(super) const TOKEN_PREFIX: &str = "sloop_";

/// The header of a new ACL file.
const HEADER: &str = "\
# Client tokens, for the setting acl_file. `sloop token add` adds a line, and `sloop config check` checks all lines.
# Nodes notice changes to the file within seconds. It contains no secrets.
# name  token hash  permissions (read,write,script,metrics,admin)  key prefixes (default: all keys)
";

/// Create client tokens.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "token", help_triggers("-h", "--help"))]
pub(super) struct Command {
    #[argh(subcommand)]
    add: Add,
}

/// Generate a token and print it once. Its hash and permissions are appended to the ACL file.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "add", help_triggers("-h", "--help"))]
struct Add {
    /// name that identifies the token in logs and metrics; several tokens can share a name
    #[argh(positional)]
    name: String,
    /// comma-separated permissions: read, write, script, metrics, admin
    #[argh(option)]
    rights: Permissions,
    /// restrict the token to keys with this prefix; can be repeated
    #[argh(option)]
    prefix: Vec<String>,
    /// path of the ACL file (default: the acl_file setting)
    #[argh(option, from_str_fn(crate::options::parse_path))]
    file: Option<PathBuf>,
    /// configuration file in TOML format (default: $SLOOP_CONFIG)
    #[argh(option, from_str_fn(crate::options::parse_path))]
    config: Option<PathBuf>,
}

impl Command {
    pub(super) fn run(self) -> Result<CommandOutput, CliError> {
        let Add { name, rights, prefix, file, config } = self.add;
        let name = acl::token_name(&name).map_err(CliError::usage)?;
        if prefix.iter().any(String::is_empty) {
            return Err(CliError::usage("--prefix is empty: leave it out to allow all keys"));
        }
        let path = match file {
            Some(path) => path,
            None => acl_file(config)?,
        };
        let token = format!("{TOKEN_PREFIX}{:032x}{:032x}", entropy::random_u128(), entropy::random_u128());
        let prefixes = prefix.into_iter().map(String::into_bytes).collect();
        let grant = Grant { name, token: TokenHash::of(token.as_bytes()), permissions: rights, prefixes };
        let others = append(&path, &grant).map_err(CliError::for_path(&path))?;
        let (name, path) = (&grant.name, path.display());
        print_stderr(&format!("added \"{name}\" to {path}. Nodes that use this file accept the token within seconds"));
        if others != 0 {
            print_stderr(&format!(
                "the file has {others} older tokens of this name: delete their lines when no client uses them any more"
            ));
        }
        Ok(CommandOutput::from(format!("{token}\n")))
    }
}

/// Returns the path of the ACL file in a configuration.
fn acl_file(config: Option<PathBuf>) -> Result<PathBuf, CliError> {
    let layers = Layers::load(config)?;
    let given = layers.get("acl_file").map(|given| PathBuf::from(&given.text));
    given.ok_or_else(|| CliError::usage("no ACL file: pass --file, or set acl_file in the configuration"))
}

/// Appends a grant to the ACL file, and returns how many tokens with that name the file already had. Fails if the
/// existing content is invalid.
fn append(path: &Path, grant: &Grant) -> io::Result<usize> {
    let mut file = OpenOptions::new().read(true).append(true).create(true).open(path)?;
    let mut before = String::new();
    file.read_to_string(&mut before)?;
    let others = acl::parse(&before).map_err(io::Error::other)?;
    let separator = match before.as_str() {
        "" => {
            // Nodes often run as a different user than this command.
            file.set_permissions(fs::Permissions::from_mode(0o644))?;
            HEADER
        }
        text if text.ends_with('\n') => "",
        _ => "\n",
    };
    #[expect(clippy::disallowed_methods, reason = "a timestamp in a comment")]
    let now = humantime::format_rfc3339_seconds(SystemTime::now());
    // Use a single write, so that a node never reads half a line.
    file.write_all(format!("{separator}# {} was added at {now}\n{}", grant.name, acl::format_line(grant)).as_bytes())?;
    file.sync_all()?;
    Ok(others.iter().filter(|other| other.name == grant.name).count())
}
