//! Generates the man pages from the help texts of the commands and settings.
//!
//! `systemd/package/build` calls `sloop __man PAGE`.

use argh::FromArgs;

use crate::config::{SETTINGS, Value};
use crate::help::{Help, Row};

/// The sections of sloop(1) before the commands.
const COMMANDS_HEADER: &str = r#".SH NAME
sloop \- a Dynamo\-style, replicated key\-value store
.SH SYNOPSIS
.B sloop
.I command
.RI [ options "] [" arguments ]
.br
.B sloop
.RI [ command ]
.B \-\-help
.br
.B sloop \-\-version
.SH DESCRIPTION
sloop is a leaderless, replicated key\-value store. By default, any one of three nodes can fail, but a node on its own
serves neither reads nor writes. Keys that start with = are linearizable. The same binary is the server, the client and
the administration tool.
.PP
Commands print results to standard output, and diagnostics to standard error. Durations require a unit, as in 500ms or
5m.
.SH COMMANDS
"#;

/// The sections of sloop(1) after the commands.
const COMMANDS_FOOTER: &str = r".SH ENVIRONMENT
.TP
.B SLOOP_ADDR, SLOOP_HTTP_ADDR
Default node addresses for \-\-addr and \-\-http.
.TP
.B SLOOP_TOKEN, SLOOP_TOKEN_FILE
The authentication token, or the path of a file containing it.
.TP
.B SLOOP_TLS_CA
Default CA certificate file for \-\-tls\-ca.
.TP
.B SLOOP_CONFIG
Path of the node's configuration file.
.TP
.B SLOOP_\fISETTING\fP
Any node setting, such as SLOOP_DATA_DIR. Overrides the configuration file.
.SH EXIT STATUS
.TP
.B 0
Success.
.TP
.B 1
The answer is no: a key is absent, a condition does not hold, a lock is taken, a cursor has expired, or a check has
found a problem.
.TP
.B 2
Invalid options or configuration.
.TP
.B 3
The node has left its cluster and must not be restarted.
.TP
.B 4
sloop lock has lost its lock. Once its command has started, it otherwise exits with the status of that command.
.TP
.B 5
The command failed, for example because no node responded.
.SH FILES
.TP
.I /etc/sloop/sloop.toml
Configuration of the systemd service. See
.BR sloop.toml (5).
.TP
.IR /etc/sloop/token ,\  /etc/sloop/cluster_secret
The service's token, which has all permissions, and the secret that its nodes share.
.TP
.I /var/lib/sloop
The service's data directory.
.SH EXAMPLES
Start three nodes on this machine, then write through one and read through another:
.PP
.RS
.EX
sloop dev &
sloop wait \-\-for ready
sloop put greeting hello \-\-addr 127.0.0.1:7600
sloop get greeting \-\-addr 127.0.0.1:7620
.EE
.RE
.PP
Check the health of the systemd service:
.PP
.RS
.EX
sudo SLOOP_TOKEN_FILE=/etc/sloop/token sloop cluster status
.EE
.RE
.SH SEE ALSO
.BR sloop.toml (5)
.PP
The manual is installed in
.IR /usr/share/doc/sloop/docs .
";

/// The sections of sloop.toml(5) before the settings.
const SETTINGS_HEADER: &str = r#".SH NAME
sloop.toml \- configuration file of a sloop node
.SH SYNOPSIS
.I /etc/sloop/sloop.toml
.SH DESCRIPTION
The file is in TOML format, without tables. A node reads it only if it is named by
.B \-\-config
or
.BR SLOOP_CONFIG ,
as it is in the systemd units. An unknown setting is an error.
.PP
Every setting can be given as an option of
.B sloop serve
(\-\-data\-dir), as an environment variable (SLOOP_DATA_DIR) or in the file (data_dir), in that order of precedence.
Durations and sizes are strings with a unit, such as "90s" and "64MiB". Lists are comma\-separated strings, or arrays of
strings.
.PP
.B sloop config check
validates the file, and
.B sloop config show
prints the effective value of each setting. On SIGHUP
.RB ( "systemctl reload sloop" ),
a node reloads log_level, slow_request_threshold, background_rate,
its tokens, its cluster secrets and its certificates. Other settings require a restart.
.SH SETTINGS
"#;

/// The sections of sloop.toml(5) after the settings.
const SETTINGS_FOOTER: &str = r#".SH EXAMPLES
The first node of a three\-node cluster:
.PP
.RS
.EX
listen = "10.0.0.1:7600"
http = "10.0.0.1:7601"
join = ["10.0.0.1:7600", "10.0.0.2:7600", "10.0.0.3:7600"]
token_file = "/etc/sloop/token"
cluster_secret_file = "/etc/sloop/cluster_secret"
.EE
.RE
.SH SEE ALSO
.BR sloop (1)
.PP
Each setting is described in more detail in
.IR /usr/share/doc/sloop/docs/reference/configuration.md .
"#;

/// Returns the title line of a page. Hyphenation is turned off, because it would split the names of options.
fn title(name: &str, section: u8, manual: &str) -> String {
    format!(".TH {name} {section} \"\" \"sloop {}\" \"{manual}\"\n.nh\n.ad l\n", env!("CARGO_PKG_VERSION"))
}

/// Returns sloop(1).
pub(super) fn commands_page<T: FromArgs>() -> String {
    let mut page = title("SLOOP", 1, "User Commands") + COMMANDS_HEADER;
    for row in Help::of::<T>(&[]).expect("every command has a help text").commands {
        write_command::<T>(&mut page, &[&row.name]);
    }
    page + COMMANDS_FOOTER
}

fn write_command<T: FromArgs>(page: &mut String, command: &[&str]) {
    let help = Help::of::<T>(command).expect("every command has a help text");
    let name = escape(&format!("sloop {}", command.join(" ")));
    page.push_str(&format!(".SS {name}\n{}\n.PP\n{}\n", escape(&help.about), escape(&help.usage)));
    for Row { name, about } in help.arguments.iter().chain(&help.options).filter(|row| !row.name.contains("help")) {
        page.push_str(&format!(".TP\n.B {}\n{}\n", escape(name), escape(about)));
    }
    for row in &help.commands {
        write_command::<T>(page, &[command, &[&row.name]].concat());
    }
}

/// Returns sloop.toml(5).
pub(super) fn settings_page() -> String {
    let mut page = title("SLOOP.TOML", 5, "File Formats") + SETTINGS_HEADER;
    for setting in &SETTINGS {
        let kind = match setting.value {
            Value::Text(_) | Value::Secret => "string",
            Value::Number(_) => "integer",
            Value::Quorum(_) => "integer or string",
            Value::Flag(_) => "boolean",
        };
        // The help texts refer to other settings as options.
        let mut help = setting.help.to_owned();
        for other in SETTINGS.iter().rev() {
            help = help.replace(&other.option(), other.name);
        }
        page.push_str(&format!(".TP\n\\fB{}\\fP ({kind})\n{}\n", setting.name, escape(&help)));
    }
    page + SETTINGS_FOOTER
}

/// Escapes backslashes, dashes and leading dots for roff.
fn escape(text: &str) -> String {
    let text = text.replace('\\', "\\e").replace('-', "\\-");
    let lines = text.lines().map(|line| if line.starts_with(['.', '\'']) { format!("\\&{line}") } else { line.into() });
    lines.collect::<Vec<_>>().join("\n")
}
