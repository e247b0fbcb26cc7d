//! Collects unparsed settings from the configuration file, the environment and the command line.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use toml::de::{DeTable, DeValue};

use super::effective::Origin;
use super::settings::{SETTINGS, Setting};
use crate::command::CliError;
use crate::files::read_text;

/// Maximum size of a configuration file.
const MAX_FILE_BYTES: u64 = 1_024 * 1_024;

/// The prefix of all environment variables that are settings.
const VARIABLE_PREFIX: &str = "SLOOP_";

/// Variables that have the prefix but are not node settings.
const NON_SETTING_VARIABLES: [&str; 3] = ["SLOOP_ADDR", "SLOOP_HTTP_ADDR", "SLOOP_CONFIG"];

/// Settings whose value is a comma-separated list, or an array in the file.
const LIST_SETTINGS: [&str; 2] = ["join", "log_level"];

/// The settings that were given explicitly, each from the layer with the highest precedence.
#[derive(Clone, Debug, Default)]
pub(crate) struct Layers {
    pub(super) settings: BTreeMap<&'static str, RawSetting>,
    /// Likely misconfigurations.
    pub(super) warnings: Vec<String>,
}

/// An unparsed value and its origin.
#[derive(Clone, Debug)]
pub(crate) struct RawSetting {
    pub(crate) text: String,
    pub(super) origin: Origin,
}

impl Layers {
    /// Loads the environment and a configuration file, which defaults to `SLOOP_CONFIG`.
    pub(crate) fn load(file: Option<PathBuf>) -> Result<Layers, CliError> {
        let mut layers = Layers::default();
        if let Some(path) = file.or_else(|| std::env::var_os("SLOOP_CONFIG").map(PathBuf::from)) {
            layers.add_file(&path)?;
        }
        for (name, value) in std::env::vars_os() {
            let name = name.to_string_lossy().into_owned();
            match value.into_string() {
                Ok(text) => layers.add_environment([(name, text)]),
                // Silently ignoring a token that is not UTF-8 would leave the node without authentication.
                Err(_) if name.starts_with(VARIABLE_PREFIX) => {
                    return Err(CliError::usage(format!("{name} holds binary data, not UTF-8 text")));
                }
                Err(_) => {}
            }
        }
        Ok(layers)
    }

    pub(super) fn add_file(&mut self, path: &Path) -> Result<(), CliError> {
        let text =
            read_text(path, MAX_FILE_BYTES).map_err(|error| CliError::usage(format!("{}: {error}", path.display())))?;
        self.add_toml(path, &text)
    }

    /// Adds the contents of a configuration file. Fails on invalid TOML or an unknown setting.
    pub(super) fn add_toml(&mut self, path: &Path, text: &str) -> Result<(), CliError> {
        let origin =
            |offset: usize| Origin::File { path: path.to_owned(), line: 1 + text[..offset].matches('\n').count() };
        let table = DeTable::parse(text).map_err(|error| {
            let origin = origin(error.span().map_or(0, |span| span.start));
            CliError::usage(format!("{origin}: {}", error.message()))
        })?;
        for (key, value) in table.get_ref() {
            let name = key.get_ref();
            let origin = origin(key.span().start);
            let Some(Setting { name: setting, .. }) = Setting::named(name) else {
                let nearest = closest_setting(name);
                let reason = format!("unknown setting \"{name}\": did you mean \"{nearest}\"?");
                return Err(CliError::usage(format!("{origin}: {reason}")));
            };
            let text = toml_to_text(value.get_ref(), LIST_SETTINGS.contains(setting))
                .map_err(|reason| CliError::usage(format!("{setting}: {reason} ({origin})")))?;
            self.set(setting, text, origin);
        }
        Ok(())
    }

    /// Adds environment variables. An unknown `SLOOP_` variable is only a warning, since other programs may set it.
    pub(crate) fn add_environment(&mut self, variables: impl IntoIterator<Item = (String, String)>) {
        for (variable, text) in variables {
            let Some(name) = variable.strip_prefix(VARIABLE_PREFIX).map(str::to_ascii_lowercase) else {
                continue;
            };
            match Setting::named(&name) {
                Some(Setting { name: setting, .. }) => self.set(setting, text, Origin::Environment { variable }),
                None if NON_SETTING_VARIABLES.contains(&variable.as_str()) || is_kubernetes_variable(&name, &text) => {}
                None => self.warnings.push(format!(
                    "the environment variable {variable} is not a setting: did you mean {VARIABLE_PREFIX}{}?",
                    closest_setting(&name).to_ascii_uppercase()
                )),
            }
        }
    }

    /// Adds a command-line option, which must name a setting.
    pub(crate) fn add_flag(&mut self, setting: &'static str, text: String) {
        let known = Setting::named(setting).expect("the option names a setting");
        self.set(known.name, text, Origin::Flag { flag: known.option() });
    }

    pub(crate) fn get(&self, setting: &str) -> Option<&RawSetting> {
        self.settings.get(setting)
    }

    /// Parses the value of a setting, if it was given.
    pub(super) fn parse<T>(
        &self,
        setting: &'static str,
        read: impl FnOnce(&str) -> Result<T, String>,
    ) -> Result<Option<T>, CliError> {
        let value = self.get(setting).map(|given| read(&given.text)).transpose();
        value.map_err(|reason| self.invalid(setting, &reason))
    }

    /// Builds the error for an invalid value, which names the setting and its origin.
    pub(super) fn invalid(&self, setting: &str, reason: &str) -> CliError {
        let origin = self.get(setting).map_or(&Origin::Default, |given| &given.origin);
        CliError::usage(format!("{setting}: {reason} ({origin})"))
    }

    fn set(&mut self, setting: &'static str, text: String, origin: Origin) {
        if self.get(setting).is_none_or(|existing| origin.precedence() >= existing.origin.precedence()) {
            self.settings.insert(setting, RawSetting { text, origin });
        }
    }
}

/// Returns whether this is one of the variables that Kubernetes injects for a service called `sloop`, such as
/// `SLOOP_SERVICE_HOST`, `SLOOP_PORT_7600_TCP_ADDR` or `SLOOP_PORT=tcp://10.0.0.11:7600`.
fn is_kubernetes_variable(name: &str, text: &str) -> bool {
    let words: Vec<&str> = name.split('_').collect();
    let is_service_link = |pair: &[&str]| match pair {
        ["service", "host" | "port"] => true,
        ["port", number] => number.parse::<u16>().is_ok(),
        _ => false,
    };
    words.windows(2).any(is_service_link) || (words.ends_with(&["port"]) && text.contains("://"))
}

/// Converts a TOML value to its command-line form, with commas between the items of a list.
fn toml_to_text(value: &DeValue<'_>, is_list: bool) -> Result<String, String> {
    match value {
        DeValue::String(text) => Ok(text.to_string()),
        DeValue::Integer(number) => Ok(number.to_string()),
        DeValue::Boolean(yes) => Ok(yes.to_string()),
        DeValue::Array(items) if is_list => {
            let items: Option<Vec<&str>> = items.iter().map(|item| item.get_ref().as_str()).collect();
            Ok(items.ok_or("every item of the array must be a string")?.join(","))
        }
        DeValue::Array(_) => Err("it takes one value, not an array".to_owned()),
        DeValue::Float(_) | DeValue::Datetime(_) | DeValue::Table(_) => {
            Err(format!("a value cannot be a {}", value.type_str()))
        }
    }
}

/// Returns the setting with the most similar name.
pub(super) fn closest_setting(name: &str) -> &'static str {
    let names = SETTINGS.iter().map(|setting| setting.name);
    names.min_by_key(|known| strsim::osa_distance(name, known)).expect("there are settings")
}
