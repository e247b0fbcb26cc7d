//! `sloop lab`: runs experiments and writes reports with plots.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use argh::FromArgs;
use serde_json::{Value as Json, json};
use sloop_lab::experiment::{BUILTIN, Builtin, Experiment, Parsed, closest_name};
use sloop_lab::results::{AssertionResult, REPORT, Section, check_assertions, date};
use sloop_lab::runner::{ExperimentResult, RunOptions};
use sloop_lab::{results, runner};
use sloop_wire::handshake::Token;

use super::command::{CliError, CommandOutput, block_on, print_stderr, print_stdout};
use super::files::read_text;
use super::format::table;
use super::options::{ClientArgs, first_address, token};
use super::signals::until_signal;

const STOPPED: &str = "stopped early, so this experiment has no results";

const MAX_EXPERIMENT_BYTES: u64 = 1_024 * 1_024;

/// Run experiments on clusters of real processes. Each experiment checks its assertions and writes a report with plots.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "lab", help_triggers("-h", "--help"))]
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

/// Run experiments and write one report. "all" runs the built-in ones, except for the long soak.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "run", help_triggers("-h", "--help"))]
struct Run {
    /// name of a built-in experiment, path of a TOML file, or "all"
    #[argh(positional)]
    name: String,
    /// run the shorter variant of the experiment, which takes about a minute
    #[argh(switch)]
    quick: bool,
    /// comma-separated addresses of existing nodes to use instead of starting a cluster; no faults are injected
    #[argh(option)]
    addr: Option<String>,
    /// authentication token for --addr (default: $SLOOP_TOKEN, or read from $SLOOP_TOKEN_FILE)
    #[argh(option)]
    token: Option<String>,
    /// output directory (default: ./results)
    #[argh(option, default = "PathBuf::from(\"results\")", from_str_fn(crate::options::parse_path))]
    results: PathBuf,
    /// print the result as JSON
    #[argh(switch)]
    json: bool,
}

/// List the built-in experiments.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "list", help_triggers("-h", "--help"))]
struct List {}

/// Print the definition of an experiment. Use it as a starting point for your own.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "show", help_triggers("-h", "--help"))]
struct Show {
    /// name of the experiment
    #[argh(positional)]
    name: String,
}

/// Compare the measurements of two runs. Only the cases that they have in common are shown.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "compare", help_triggers("-h", "--help"))]
struct Compare {
    /// result directory of the first run
    #[argh(positional, from_str_fn(crate::options::parse_path))]
    first: PathBuf,
    /// result directory of the second run
    #[argh(positional, from_str_fn(crate::options::parse_path))]
    second: PathBuf,
}

impl Lab {
    pub(super) fn run(self) -> Result<CommandOutput, CliError> {
        match self.command {
            Subcommand::Run(run) => run.run(),
            Subcommand::List(_) => list(),
            Subcommand::Show(Show { name }) => Ok(CommandOutput::from(builtin(&name)?.text.to_owned())),
            Subcommand::Compare(Compare { first, second }) => {
                let rows = results::compare(&first, &second)?;
                let mut output = CommandOutput::default();
                if rows.is_empty() {
                    output.line("The two results have no case in common.");
                } else {
                    table(&mut output, &["CASE", "MEASURE", "FIRST", "SECOND", "RATIO"], rows);
                }
                Ok(output)
            }
        }
    }
}

fn list() -> Result<CommandOutput, CliError> {
    let mut rows = vec![];
    for builtin in BUILTIN {
        rows.push([builtin.name.to_owned(), builtin.parse()?.experiment.title]);
    }
    let mut output = CommandOutput::default();
    table(&mut output, &["NAME", "DESCRIPTION"], rows);
    output.line("Run one with `sloop lab run NAME`, or all of them with `sloop lab run all --quick` (10 minutes).");
    Ok(output)
}

fn builtin(name: &str) -> Result<Builtin, CliError> {
    Builtin::named(name).ok_or_else(|| {
        let suggestion = closest_name(name, BUILTIN.iter().map(|builtin| builtin.name)).unwrap_or_default();
        let hint = format!("did you mean {suggestion:?}? `sloop lab list` lists all");
        CliError::usage(format!("there is no experiment {name:?}: {hint}"))
    })
}

/// An experiment that is ready to run.
struct PlannedExperiment {
    name: String,
    experiment: Experiment,
    text: String,
}

impl PlannedExperiment {
    /// Runs the experiment until it ends or a signal arrives. After an error, only its metrics remain.
    fn run(&self, options: &RunOptions) -> Result<ExperimentResult, CliError> {
        let directory = &options.directory;
        fs::create_dir_all(directory).map_err(CliError::for_path(directory))?;
        let progress = |line: &str| print_stderr(&format!("{}: {line}", self.name));
        let result = block_on(until_signal(runner::run(&self.experiment, options, &progress), STOPPED));
        let metrics = directory.join(runner::METRICS);
        if result.is_err() && metrics.exists() {
            progress(&format!("the metrics collected so far are in {}", metrics.display()));
        } else if result.is_err() {
            // Cleaning up is best effort.
            let _ = fs::remove_dir_all(directory);
        }
        result
    }
}

impl Run {
    fn run(self) -> Result<CommandOutput, CliError> {
        let planned = self.plan_all()?;
        let options = self.run_options(if let [only] = &planned[..] { &only.name } else { &self.name })?;
        let is_single = planned.len() == 1;
        let mut sections = Vec::from_iter(planned.iter().map(|planned| Section::not_run(&planned.experiment.title)));
        let report = options.directory.join(REPORT);
        let (mut failed, mut errors) = (vec![], vec![]);
        for (index, one @ PlannedExperiment { name, experiment, text }) in planned.iter().enumerate() {
            let directory = if is_single { options.directory.clone() } else { options.directory.join(name) };
            print_stderr(&format!("[{}/{}] {name}: {}", index + 1, planned.len(), experiment.title));
            let outcome = one.run(&RunOptions { directory: directory.clone(), ..options.clone() });
            let is_stopped = outcome.as_ref().is_err_and(|error| error.message == STOPPED);
            sections[index] = match outcome {
                Ok(result) => {
                    let assertions = check_assertions(&result);
                    let failures = assertions.iter().filter(|assertion| !assertion.passed);
                    failed.extend(failures.map(|assertion| format!("{name}: {}", assertion.description)));
                    print_stdout(&self.describe(name, &result, &assertions, &report).0)?;
                    results::write(&result, &assertions, text, env!("BUILD_COMMIT"), &directory)?
                }
                Err(error) if is_single => return Err(error),
                Err(CliError { message, .. }) => {
                    errors.push(format!("{name}: {message}"));
                    Section::unfinished(&experiment.title, &message)
                }
            };
            results::write_report(&sections, &options.directory)?;
            if is_stopped {
                errors.push(format!("interrupted in experiment {} of {}", index + 1, planned.len()));
                break;
            }
        }
        if !self.json {
            print_stdout(format!("report {}\n", report.display()).as_bytes())?;
        }
        if !errors.is_empty() {
            return Err(CliError::failure(errors.join("\n")));
        }
        if !failed.is_empty() {
            return Err(CliError::negative(format!("assertions failed: {}", failed.join("; "))));
        }
        Ok(CommandOutput::default())
    }

    /// Parses all selected experiments, so that errors surface before the first one starts.
    fn plan_all(&self) -> Result<Vec<PlannedExperiment>, CliError> {
        if self.name == "all" {
            // The long soak takes 45 minutes, and even the short one would litter an existing cluster.
            let wanted = BUILTIN.iter().filter(|builtin| (self.quick && self.addr.is_none()) || builtin.name != "soak");
            return wanted.map(|builtin| Ok(self.plan(builtin.name, builtin.parse()?))).collect();
        }
        let path = Path::new(&self.name);
        if self.name.contains(['/', '.']) || path.is_file() {
            let failed = |error| CliError::usage(format!("{}: {error}", self.name));
            let text = read_text(path, MAX_EXPERIMENT_BYTES).map_err(failed)?;
            let name = path.file_stem().map_or_else(|| "experiment".into(), |stem| stem.to_string_lossy());
            return Ok(vec![self.plan(&name, Experiment::parse(&self.name, &text).map_err(CliError::usage)?)]);
        }
        Ok(vec![self.plan(&self.name, builtin(&self.name)?.parse()?)])
    }

    fn plan(&self, name: &str, Parsed { mut experiment, notes, mut text }: Parsed) -> PlannedExperiment {
        for line in notes {
            print_stderr(&format!("{name}: {line}"));
        }
        if self.quick {
            experiment = experiment.quick();
            text.insert_str(0, "# This ran with --quick: the overrides in [quick] were applied.\n");
        }
        if self.addr.is_some() {
            let (adapted, skipped) = experiment.for_existing_cluster();
            for description in skipped {
                print_stderr(&format!("{name}: not checked without faults: {description}"));
            }
            experiment = adapted;
            text.insert_str(0, "# This ran on an existing cluster: faults were skipped.\n");
        }
        PlannedExperiment { name: name.to_owned(), experiment, text }
    }

    fn addresses(&self) -> Result<Vec<SocketAddr>, CliError> {
        if self.addr.is_none() {
            return Ok(vec![]);
        }
        let all = self.client_args().addresses()?;
        all.split(',').map(|node| first_address(node.trim())).collect()
    }

    fn client_args(&self) -> ClientArgs {
        ClientArgs { addr: self.addr.clone(), token: self.token.clone(), tls_ca: None, deadline: None }
    }

    fn run_options(&self, name: &str) -> Result<RunOptions, CliError> {
        let addresses = self.addresses()?;
        let (tls, token) = match addresses[..] {
            [] => (None, String::new()),
            _ => (self.client_args().client_tls()?, token(self.token.clone())?.unwrap_or_default()),
        };
        let token = Token::new(token).map_err(CliError::usage)?;
        let directory = self.create_results_directory(name)?;
        Ok(RunOptions { program: std::env::current_exe()?, directory, addresses, tls, token })
    }

    fn describe(
        &self,
        name: &str,
        result: &ExperimentResult,
        assertions: &[AssertionResult],
        report: &Path,
    ) -> CommandOutput {
        if self.json {
            let assertions: Vec<Json> = assertions.iter().map(assertion_json).collect();
            return CommandOutput::json(&json!({ "experiment": name, "assertions": assertions, "report": report }));
        }
        let mut output = CommandOutput::default();
        output.line(&format!("{name} ({} s)", result.elapsed.as_secs()));
        for AssertionResult { description, passed, detail } in assertions {
            output.line(&format!("  {}  {description}. {detail}", if *passed { "pass" } else { "FAIL" }));
        }
        output
    }

    /// Creates a new, timestamped directory for the results.
    fn create_results_directory(&self, name: &str) -> Result<PathBuf, CliError> {
        let time: String = date().chars().filter(|c| c.is_ascii_digit() || *c == 'T').collect();
        let directory = self.results.join(format!("{}-{name}", time.replace('T', "-")));
        fs::create_dir_all(&directory).map_err(CliError::for_path(&directory))?;
        Ok(directory.canonicalize()?)
    }
}

fn assertion_json(AssertionResult { description, passed, detail }: &AssertionResult) -> Json {
    json!({ "description": description, "passed": passed, "detail": detail })
}
