//! Options that several commands share: the address of a node, the access token, timeouts.

use std::fmt::Display;
use std::net::{Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use argh::{CommandInfo, EarlyExit, FromArgs, SubCommand};
use sloop_client::failover::{Obstacle, resolve};
use sloop_tls::ClientTls;
use sloop_wire::duration::parse_duration;

use super::command::{CliError, block_on};
pub(super) use super::files::parse_path;
use super::secret::{parse_secret, read_secret};

/// The default address of a node.
const DEFAULT_ADDR: &str = "127.0.0.1:7600";

/// The default HTTP address of a node.
const DEFAULT_HTTP_ADDR: &str = "127.0.0.1:7601";

/// Timeout for resolving a host name in commands that have no deadline.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// The hint to show when a node requires an access token.
pub(super) const TOKEN_HINT: &str = "set it with --token, SLOOP_TOKEN or SLOOP_TOKEN_FILE";

/// The hint to show when a node requires TLS.
pub(super) const TLS_HINT: &str = "pass the CA of its certificate with --tls-ca or SLOOP_TLS_CA";

/// Returns the error for a failed connection attempt.
pub(super) fn connect_error(node: &str, obstacle: Obstacle, why: impl Display) -> CliError {
    CliError::failure(match obstacle {
        Obstacle::Tls => format!("cannot connect to {node}: {why}"),
        Obstacle::Unresolved => format!("cannot connect to {node}: {why}. Check the name, or pass an IP address"),
        Obstacle::WrongProtocol => format!(
            "cannot connect to {node}: {why}. --addr needs the port of a node's `listen` setting, which is 7600 by \
             default"
        ),
        Obstacle::Other => {
            format!("no node responds at {node}: {why} (start one with `sloop dev`, or choose another with --addr)")
        }
    })
}

/// Returns the first address of a `host:port`. It must not be called from asynchronous code.
pub(super) fn first_address(node: &str) -> Result<SocketAddr, CliError> {
    block_on(async {
        Ok(resolve(node, LOOKUP_TIMEOUT).await.map_err(|why| connect_error(node, Obstacle::Unresolved, why))?[0])
    })
}

/// A command together with global options, which may appear anywhere among the command's own options.
#[derive(Debug)]
pub(super) struct WithGlobalArgs<O, C> {
    pub(super) options: O,
    pub(super) command: C,
}

/// A group of options that several commands share.
pub(super) trait GlobalArgs: FromArgs {
    /// The options that take a value.
    const NAMES: &[&str];
    const SWITCHES: &[&str] = &[];
}

/// Options of commands that read and write keys.
#[derive(FromArgs, Clone, Debug)]
pub(super) struct ClientArgs {
    /// comma-separated node addresses (default: $SLOOP_ADDR, or 127.0.0.1:7600)
    #[argh(option)]
    pub(super) addr: Option<String>,
    /// authentication token (default: $SLOOP_TOKEN, or read from $SLOOP_TOKEN_FILE)
    #[argh(option)]
    pub(super) token: Option<String>,
    /// connect with TLS, trusting the CA certificate in this file (default: $SLOOP_TLS_CA)
    #[argh(option, from_str_fn(parse_path))]
    pub(super) tls_ca: Option<PathBuf>,
    /// timeout for each request, including retries (default: 5s)
    #[argh(option)]
    pub(super) deadline: Option<String>,
}

/// Options of commands that use the admin API.
#[derive(FromArgs, Clone, Debug)]
pub(super) struct AdminArgs {
    /// comma-separated HTTP addresses of nodes, usually one port above their client ports (default: $SLOOP_HTTP_ADDR,
    /// or 127.0.0.1:7601)
    #[argh(option)]
    http: Option<String>,
    /// authentication token (default: $SLOOP_TOKEN, or read from $SLOOP_TOKEN_FILE)
    #[argh(option)]
    pub(super) token: Option<String>,
    /// connect with TLS, trusting the CA certificate in this file (default: $SLOOP_TLS_CA)
    #[argh(option, from_str_fn(parse_path))]
    tls_ca: Option<PathBuf>,
}

impl GlobalArgs for ClientArgs {
    const NAMES: &[&str] = &["--addr", "--token", "--tls-ca", "--deadline"];
}

impl GlobalArgs for AdminArgs {
    const NAMES: &[&str] = &["--http", "--token", "--tls-ca"];
}

impl<O: GlobalArgs, C: FromArgs> FromArgs for WithGlobalArgs<O, C> {
    fn from_args(name: &[&str], words: &[&str]) -> Result<WithGlobalArgs<O, C>, EarlyExit> {
        let (mut shared, mut own) = (vec![], vec![]);
        let mut words = words.iter().copied();
        while let Some(word) = words.next() {
            if O::NAMES.contains(&word) {
                shared.push(word);
                shared.extend(words.next());
                continue;
            }
            if O::SWITCHES.contains(&word) {
                shared.push(word);
                continue;
            }
            own.push(word);
            if word == "--" {
                // After `--`, nothing is an option.
                own.extend(words.by_ref());
            }
        }
        let command = C::from_args(name, &own).map_err(|exit| with_global_help::<O>(name, exit))?;
        Ok(WithGlobalArgs { options: O::from_args(name, &shared)?, command })
    }
}

impl<O: GlobalArgs, C: SubCommand> SubCommand for WithGlobalArgs<O, C> {
    const COMMAND: &'static CommandInfo = C::COMMAND;
}

/// Adds the shared options to the help of a command.
fn with_global_help<O: GlobalArgs>(name: &[&str], exit: EarlyExit) -> EarlyExit {
    let shared = O::from_args(name, &["--help"]).map_or_else(|help| help.output, |_| String::new());
    match exit.status.is_ok().then(|| merge_help(&exit.output, &shared, &name.join(" "))).flatten() {
        Some(output) => EarlyExit { output, ..exit },
        None => exit,
    }
}

/// Merges the help texts of a command and of its shared options.
fn merge_help(own: &str, shared: &str, name: &str) -> Option<String> {
    // The last option of each help text is `--help` itself.
    let end = |help: &str| help[..help.find("display usage information")?].rfind('\n');
    let (usage, rest) = own.split_once('\n')?;
    let (shared_usage, shared_rest) = shared.split_once('\n')?;
    let shared_usage = shared_usage.strip_prefix("Usage: ")?.strip_prefix(name)?;
    let (_, shared_options) = shared_rest[..end(shared_rest)?].split_once("Options:")?;
    // Required options come first, and their values also start with `<`.
    let begin = [" --", " [", " <"].iter().filter_map(|start| usage.find(start)).min().unwrap_or(usage.len());
    let end = end(rest)?;
    let usage = format!("{}{shared_usage}{}", &usage[..begin], &usage[begin..]);
    Some(format!("{usage}\n{}{shared_options}{}", &rest[..end], &rest[end..]))
}

impl ClientArgs {
    /// Returns the comma-separated addresses of the nodes.
    pub(super) fn addresses(&self) -> Result<String, CliError> {
        let given = self.addr.clone().or_else(|| env("SLOOP_ADDR")).unwrap_or_else(|| DEFAULT_ADDR.to_owned());
        for address in given.split(',').map(str::trim) {
            check_address(address, DEFAULT_ADDR).map_err(|why| CliError::usage(format!("--addr {address}: {why}")))?;
        }
        Ok(given)
    }

    /// Returns the TLS configuration, or `None` for plaintext.
    pub(super) fn client_tls(&self) -> Result<Option<ClientTls>, CliError> {
        let addresses = self.addresses()?;
        Ok(load_ca(self.tls_ca.clone())?.map(|trust| trust.for_hosts(addresses.split(',').map(str::trim))))
    }
}

impl AdminArgs {
    fn raw_addresses(&self) -> String {
        self.http.clone().or_else(|| env("SLOOP_HTTP_ADDR")).unwrap_or_else(|| DEFAULT_HTTP_ADDR.to_owned())
    }

    /// Returns the host and port of each node's HTTP API. An address may also be a URL, which is the form that nodes
    /// print.
    pub(super) fn addresses(&self) -> Result<Vec<String>, CliError> {
        let parse = |url: &str| {
            let bare = url.strip_prefix("https://").or_else(|| url.strip_prefix("http://")).unwrap_or(url);
            let bare = bare.trim_end_matches('/');
            check_address(bare, DEFAULT_HTTP_ADDR).map_err(|why| CliError::usage(format!("--http {url}: {why}")))?;
            Ok(bare.to_owned())
        };
        self.raw_addresses().split(',').map(str::trim).map(parse).collect()
    }

    /// Returns the TLS configuration, or `None` for plaintext.
    pub(super) fn client_tls(&self) -> Result<Option<ClientTls>, CliError> {
        match load_ca(self.tls_ca.clone())? {
            None if self.raw_addresses().contains("https://") => {
                Err(CliError::usage(format!("--http {}: {TLS_HINT}", self.raw_addresses())))
            }
            trust => Ok(trust),
        }
    }
}

/// Loads the CA from the file in the option or the environment.
fn load_ca(option: Option<PathBuf>) -> Result<Option<ClientTls>, CliError> {
    let ca = match (option, env("SLOOP_TLS_CA")) {
        (Some(path), _) => path,
        (None, Some(text)) => parse_path(&text).map_err(|why| CliError::usage(format!("SLOOP_TLS_CA: {why}")))?,
        (None, None) => return Ok(None),
    };
    ClientTls::load(&ca).map(Some).map_err(|error| CliError::usage(format!("--tls-ca {error}")))
}

/// Returns the value of an environment variable, unless it is empty.
fn env(name: &str) -> Option<String> {
    std::env::var_os(name).filter(|value| !value.is_empty()).map(|value| value.to_string_lossy().into_owned())
}

/// Returns the access token from the option, `SLOOP_TOKEN` or `SLOOP_TOKEN_FILE`, in that order.
pub(super) fn token(option: Option<String>) -> Result<Option<String>, CliError> {
    let (origin, token) = match (option, env("SLOOP_TOKEN"), env("SLOOP_TOKEN_FILE")) {
        (Some(text), ..) if text.is_empty() => return Ok(None),
        (Some(text), ..) => ("--token", parse_secret(&text)),
        (None, Some(text), _) => ("SLOOP_TOKEN", parse_secret(&text)),
        (None, None, Some(path)) => ("SLOOP_TOKEN_FILE", read_secret(&path)),
        (None, None, None) => return Ok(None),
    };
    let token = token.map_err(|reason| CliError::usage(format!("{origin}: {reason}")))?;
    Ok(Some(token.reveal().to_owned()))
}

/// Parses a duration with its unit.
pub(super) fn parse_duration_arg(option: &str, text: &str) -> Result<Duration, CliError> {
    parse_duration(text)
        .map_err(|error| CliError::usage(format!("{option} {text}: not a duration such as 20ms or 5s: {error}")))
}

/// Parses a duration of at most `max`, with its unit.
pub(super) fn parse_bounded_duration(option: &str, text: &str, max: Duration) -> Result<Duration, CliError> {
    let value = parse_duration_arg(option, text)?;
    if value <= max {
        return Ok(value);
    }
    Err(CliError::usage(format!("{option} {text}: at most {}", humantime::format_duration(max))))
}

/// Looks up the value of an option among named choices.
pub(super) fn parse_choice<'a, T>(
    option: &str,
    name: &str,
    choices: impl IntoIterator<Item = (&'a str, T)>,
) -> Result<T, CliError> {
    let (names, mut values): (Vec<&str>, Vec<T>) = choices.into_iter().unzip();
    match names.iter().position(|known| *known == name) {
        Some(index) => Ok(values.swap_remove(index)),
        None => Err(CliError::usage(format!("{option} {name}: choose {}", names.join(", ")))),
    }
}

/// Fails unless `value` is in `min..=max`.
pub(super) fn check_range(option: &str, value: u64, min: u64, max: u64) -> Result<(), CliError> {
    if (min..=max).contains(&value) {
        return Ok(());
    }
    Err(CliError::usage(format!("{option} {value}: choose {min} to {max}")))
}

/// Fails unless `text` has the form `HOST:PORT`, like `example`. The error names the likely mistake.
pub(super) fn check_address(text: &str, example: &str) -> Result<(), String> {
    if text.rsplit_once(':').is_some_and(|(host, port)| is_host(host) && port.parse::<u16>().is_ok()) {
        return Ok(());
    }
    let advice = if text.contains(',') {
        ": give one address, not a list"
    } else if text.contains(char::is_whitespace) {
        ": it has a space, but a list is separated by commas"
    } else if text.contains('/') {
        ": leave out the scheme and path of a URL"
    } else {
        ""
    };
    Err(format!("not of the form HOST:PORT, such as {example}{advice}"))
}

/// Returns whether `text` is a host name or an IP address.
fn is_host(text: &str) -> bool {
    let is_name = |name: &str| !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c));
    let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
    match bare.split_once('%') {
        Some((ip, interface)) => ip.parse::<Ipv6Addr>().is_ok() && is_name(interface),
        None => bare.parse::<Ipv6Addr>().is_ok() || is_name(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Read a key.
    #[derive(FromArgs, Debug)]
    #[argh(subcommand, name = "read", help_triggers("-h", "--help"))]
    struct Read {
        /// the key
        #[argh(positional)]
        key: String,
        /// how often
        #[argh(option)]
        times: Option<u8>,
    }

    fn read(words: &[&str]) -> Result<WithGlobalArgs<ClientArgs, Read>, EarlyExit> {
        WithGlobalArgs::from_args(&["sloop", "read"], words)
    }

    #[test]
    fn global_options_may_appear_before_double_dash() {
        let WithGlobalArgs { options, command } =
            read(&["--token", "help", "--times", "3", "a", "--addr", "b:1"]).unwrap();
        assert_eq!((options.addr.as_deref(), options.token.as_deref()), (Some("b:1"), Some("help")));
        assert_eq!((&*command.key, command.times), ("a", Some(3)));
        assert_eq!(read(&["--", "--addr"]).unwrap().command.key, "--addr");
        assert!(read(&["a", "--addr"]).unwrap_err().output.contains("--addr"), "it has no value");
    }

    #[test]
    fn help_lists_global_options_last() {
        let help = read(&["--help"]).unwrap_err().output;
        let lines: Vec<&str> = help.lines().collect();
        assert_eq!(
            lines[0],
            "Usage: sloop read [--addr <addr>] [--token <token>] [--tls-ca <tls-ca>] [--deadline <deadline>] \
             [--times <times>] [--] <key>"
        );
        let options =
            lines.iter().skip_while(|line| **line != "Options:").filter_map(|line| line.split_whitespace().next());
        let names: Vec<&str> = options.filter(|word| word.starts_with("--")).collect();
        assert_eq!(names, ["--times", "--addr", "--token", "--tls-ca", "--deadline",]);
    }

    #[test]
    fn usage_keeps_a_required_option_next_to_its_value() {
        let help = crate::Sloop::from_args(&["sloop"], &["wait", "--help"]).unwrap_err().output;
        assert!(help.contains("[--tls-ca <tls-ca>] --for <for> [--timeout"), "{help}");
    }

    #[test]
    fn invalid_address_names_the_mistake() {
        for text in ["a:1", "node_a.sloop-1.:1", "10.0.0.1:1", "[::1]:1", "::1:1", "[fe80::1%2]:1"] {
            assert_eq!(check_address(text, "b:2"), Ok(()), "{text}");
        }
        let advised = [("a:1,a:2", "not a list"), ("a:1 a:2", "by commas"), ("sloop://a:1", "URL"), ("a:1/", "URL")];
        let others = ["a:1;a:2", "a:1:1", "ann@a:1", "\"a:1", "$HOST:1", "[a]:1"].map(|text| (text, "such as b:2"));
        for (text, end) in advised.into_iter().chain(others) {
            assert!(check_address(text, "b:2").unwrap_err().ends_with(end), "{text}");
        }
    }

    #[test]
    fn address_may_be_a_url() {
        let args = |http: &str| AdminArgs { http: Some(http.to_owned()), token: None, tls_ca: None };
        let address = |http: &str| args(http).addresses().map(|addresses| addresses.join(" "));
        assert_eq!(address("a:1, http://b:2/").unwrap(), "a:1 b:2");
        for given in ["[::1]:7601", "node-a:7601", "http://node-a:7601/"] {
            assert!(address(given).unwrap().ends_with(":7601"), "{given}");
        }
        assert_eq!(address("http://127.0.0.1:7601").unwrap(), "127.0.0.1:7601");
        let encrypted = AdminArgs { http: Some("https://foo:7601".to_owned()), token: None, tls_ca: None };
        assert_eq!(encrypted.addresses().unwrap(), ["foo:7601"]);
        assert!(encrypted.client_tls().unwrap_err().message.contains("--tls-ca"));
        for given in ["", "foo", ":7601", "foo:99999", "ftp://foo:7601", "foo:7601/admin"] {
            let failed = address(given).unwrap_err();
            assert_eq!(failed.code, 2, "{given}");
            assert!(failed.message.contains("such as 127.0.0.1:7601"), "{}", failed.message);
        }
    }
}
