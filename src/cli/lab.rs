//! `sloop lab`: runs experiments, and leaves a report with pictures.

use std::fs;
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};

use argh::FromArgs;
use serde_json::{Value as Json, json};
use sloop_lab::experiment::{BUILTIN, Builtin, Experiment, Parsed, nearest};
use sloop_lab::results::{AssertionResult, REPORT, assertions, date};
use sloop_lab::runner::RunOptions;
use sloop_lab::{results, runner};
use sloop_wire::handshake::Token;

use super::command::{CliError, CommandOutput, block_on, print_stderr, print_stdout};
use super::format::table;
use super::options::{ClientArgs, token};
use super::signals::until_signal;

/// Run experiments on clusters of real processes. Each leaves a report with pictures, and fails if a claim does not
/// hold.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "lab")]
pub(crate) struct Lab {
    #[argh(subcommand)]
    command: Subcommand,
}

#[derive(FromArgs, Debug)]
#[argh(subcommand)]
enum Subcommand {
    Run(Run),
    List(List),
    Show(Show),
    Compare(Compare),
}

/// Run an experiment, or all that are part of sloop.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "run")]
struct Run {
    /// its name, a TOML file, or "all"
    #[argh(positional)]
    name: String,
    /// use the smaller numbers of the experiment: less than a minute for each
    #[argh(switch)]
    quick: bool,
    /// use these nodes, separated by commas, instead of starting a cluster; faults are left out
    #[argh(option)]
    addr: Option<String>,
    /// authentication token for --addr (SLOOP_TOKEN, or the file that SLOOP_TOKEN_FILE names)
    #[argh(option)]
    token: Option<String>,
    /// directory for the results (./results)
    #[argh(option, default = "PathBuf::from(\"results\")")]
    results: PathBuf,
    /// print JSON
    #[argh(switch)]
    json: bool,
}

/// List the experiments that are part of sloop.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "list")]
struct List {}

/// Print an experiment, to copy and change it.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "show")]
struct Show {
    /// its name
    #[argh(positional)]
    name: String,
}

/// Compare two results: the measures of the cases that both have.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "compare")]
struct Compare {
    /// folder of the first result
    #[argh(positional)]
    first: PathBuf,
    /// folder of the second result
    #[argh(positional)]
    second: PathBuf,
}

impl Lab {
    pub(super) fn run(self) -> Result<CommandOutput, CliError> {
        match self.command {
            Subcommand::Run(run) => runner.run(),
            Subcommand::List(_) => list(),
            Subcommand::Show(Show { name }) => Ok(CommandOutput::from(builtin(&name)?.text.to_owned())),
            Subcommand::Compare(Compare { first, second }) => {
                Ok(CommandOutput::from(results::compare(&first, &second)?))
            }
        }
    }
}

fn list() -> Result<CommandOutput, CliError> {
    let row = |shipped: &Builtin| Ok([shipped.name.to_owned(), shipped.parse()?.experiment.title]);
    let rows = BUILTIN.iter().map(row).collect::<Result<Vec<_>, CliError>>()?;
    let mut output = CommandOutput::default();
    table(&mut output, &["NAME", "WHAT IT SHOWS"], rows);
    output.line("Run one with `sloop lab run NAME`, or all of them with `sloop lab run all --quick` (10 minutes).");
    Ok(output)
}

fn builtin(name: &str) -> Result<Builtin, CliError> {
    Builtin::named(name).ok_or_else(|| {
        let meant = nearest(name, BUILTIN.iter().map(|shipped| shipped.name)).unwrap_or_default();
        CliError::usage(format!("there is no experiment {name:?}: did you mean {meant:?}? `sloop lab list` lists all"))
    })
}

/// An experiment that is to be run.
struct PlannedExperiment {
    name: String,
    experiment: Experiment,
    text: String,
}

impl Run {
    fn run(self) -> Result<CommandOutput, CliError> {
        let planned = self.plan_all()?;
        let addresses = self.addresses()?;
        let mut failed = vec![];
        for one in &planned {
            let wrong = self.run_one(one, &addresses)?.into_iter().filter(|claim| !claim.passed);
            failed.extend(wrong.map(|claim| format!("{}: {}", one.name, claim.description)));
        }
        let failed = (!failed.is_empty()).then(|| CliError::failure(format!("does not hold: {}", failed.join("; "))));
        CommandOutput::default().or_fail(failed)
    }

    /// All experiments, read before the first one starts.
    fn plan_all(&self) -> Result<Vec<PlannedExperiment>, CliError> {
        if self.name == "all" {
            // The soak would leave millions of keys in somebody's cluster.
            let wanted = BUILTIN.iter().filter(|shipped| self.addr.is_none() || shipped.name != "soak");
            return wanted.map(|shipped| Ok(self.plan(shipped.name, shipped.parse()?))).collect();
        }
        let path = Path::new(&self.name);
        if self.name.contains(['/', '.']) || path.is_file() {
            let failed = |error| CliError::usage(format!("{}: {error}", self.name));
            let text = fs::read_to_string(path).map_err(failed)?;
            let name = path.file_stem().map_or_else(|| "job".into(), |stem| stem.to_string_lossy());
            return Ok(vec![self.plan(&name, Experiment::parse(&self.name, &text).map_err(CliError::usage)?)]);
        }
        Ok(vec![self.plan(&self.name, builtin(&self.name)?.parse()?)])
    }

    fn plan(&self, name: &str, Parsed { experiment: mut job, notes, mut text }: Parsed) -> PlannedExperiment {
        notes.iter().for_each(|line| print_stderr(&format!("{name}: {line}")));
        if self.quick {
            job = job.quick();
            text.insert_str(0, "# This ran with --quick: the numbers of [quick] were used.\n");
        }
        if self.addr.is_some() {
            let (for_given, left_out) = job.for_existing_cluster();
            left_out.iter().for_each(|that| print_stderr(&format!("{name}: not checked without faults: {that}")));
            job = for_given;
            text.insert_str(0, "# This ran on a cluster that existed already: faults were left out.\n");
        }
        PlannedExperiment { name: name.to_owned(), experiment: job, text }
    }

    fn addresses(&self) -> Result<Vec<SocketAddr>, CliError> {
        if self.addr.is_none() {
            return Ok(vec![]);
        }
        let all = self.node().addresses()?;
        let address = |node: &str| {
            let found = node.trim().to_socket_addrs().ok().and_then(|mut found| found.next());
            found.ok_or_else(|| CliError::failure(format!("--addr {node}: the name has no address")))
        };
        all.split(',').map(address).collect()
    }

    fn node(&self) -> ClientArgs {
        ClientArgs { addr: self.addr.clone(), token: self.token.clone(), tls_ca: None, deadline: None }
    }

    /// Runs one experiment, and prints its result.
    fn run_one(
        &self,
        PlannedExperiment { name, experiment: job, text }: &PlannedExperiment,
        addresses: &[SocketAddr],
    ) -> Result<Vec<AssertionResult>, CliError> {
        let (trust, token) = match addresses {
            [] => (None, String::new()),
            _ => (self.node().client_tls()?, token(self.token.clone())?.unwrap_or_default()),
        };
        let token = Token::new(token).map_err(CliError::usage)?;
        let folder = self.create_results_directory(name)?;
        let options = RunOptions {
            program: std::env::current_exe()?,
            directory: folder.clone(),
            addresses: addresses.to_vec(),
            tls: trust,
            token,
        };
        print_stderr(&format!("{name}: {}", job.title));
        let progress = |line: &str| print_stderr(&format!("{name}: {line}"));
        let work = runner::run(job, &options, &progress);
        let outcome = block_on(until_signal(work, "stopped early: there is no report"));
        let metrics = folder.join(runner::METRICS);
        if outcome.is_err() && metrics.exists() {
            print_stderr(&format!("{name}: the metrics collected so far are in {}", metrics.display()));
        } else if outcome.is_err() {
            // What cannot be removed stays.
            let _ = fs::remove_dir_all(&folder);
        }
        let outcome = outcome?;
        let found = check_assertions(&outcome);
        results::write(&outcome, &found, text, env!("BUILD_COMMIT"), &folder)?;
        let report = folder.join(REPORT);
        let output = if self.json {
            let claim = |AssertionResult { description: that, passed: holds, detail: found }: &AssertionResult| json!({ "that": that, "holds": holds, "found": found });
            let claims: Vec<Json> = found.iter().map(claim).collect();
            CommandOutput::json(&json!({ "experiment": name, "claims": claims, "report": report }))
        } else {
            let mut output = CommandOutput::default();
            output.line(&format!("{name} ({} s)", outcome.elapsed.as_secs()));
            for AssertionResult { description: that, passed: holds, detail: found } in &found {
                output.line(&format!("  {:5}  {that}. {found}", if *holds { "holds" } else { "FAILS" }));
            }
            output.line(&format!("  report {}", report.display()));
            output
        };
        print_stdout(&output.0)?;
        Ok(found)
    }

    /// A new folder for the results.
    fn create_results_directory(&self, name: &str) -> Result<PathBuf, CliError> {
        let time: String = date().chars().filter(|c| c.is_ascii_digit() || *c == 'T').collect();
        let folder = self.results.join(format!("{}-{name}", time.replace('T', "-")));
        fs::create_dir_all(&folder).map_err(CliError::for_path(&folder))?;
        Ok(folder.canonicalize()?)
    }
}
