//! What subcommands such as `shoal compare` share: how they are run, reach a server, and show their progress.

use crate::client::{Endpoint, Url};
use crate::config::Config;
use crate::error::chain;
use crate::server::tls;
use crate::worker::tasks::erased;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use std::ffi::OsString;
use std::io::Write;
use std::process::ExitCode;
use std::time::Duration;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs the `work` of the tool `name` with its `options`, or prints its `usage` if there are none. The exit code is the
/// result of the work, or `failed` after an error.
pub(crate) fn run<O>(
    name: &str,
    usage: &str,
    failed: u8,
    options: Result<Option<O>, String>,
    work: impl AsyncFnOnce(O) -> Result<u8, String>,
) -> ExitCode {
    let outcome = options.and_then(|options| {
        let Some(options) = options else {
            return write!(std::io::stdout(), "{usage}").map(|()| 0).map_err(|error| error.to_string());
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.map_err(|error| error.to_string())?.block_on(erased(work(options)))
    });
    ExitCode::from(outcome.unwrap_or_else(|why| {
        // There is no other place to say it.
        let _ = writeln!(std::io::stderr(), "shoal {name}: {why}");
        failed
    }))
}

/// A bar for `total` steps, with a message before it. It draws nothing unless the standard error is a terminal.
pub(super) fn progress_bar(total: u64) -> ProgressBar {
    let style =
        ProgressStyle::with_template("{msg}{wide_bar} {percent}% {eta} left").expect("a valid template");
    ProgressBar::new(total).with_style(style).with_finish(ProgressFinish::AndClear)
}

/// Splits an option into its name and its value, which follows `=` or is the `next` argument.
pub(crate) fn name_and_value(option: &str, next: impl FnOnce() -> Option<String>) -> (&str, String) {
    option
        .split_once('=')
        .map_or_else(|| (option, next().unwrap_or_default()), |(name, value)| (name, value.into()))
}

/// The `value` of the option `name` as a number.
pub(super) fn number(name: &str, value: &str) -> Result<u64, String> {
    value.parse().map_err(|_| format!("{name} takes a number"))
}

/// The options that say how servers are reached. Errors quote no value, which may be a password.
pub(crate) struct Connecting {
    /// Only the files for TLS are set.
    files: Config,
    timeout: Duration,
}

impl Default for Connecting {
    fn default() -> Connecting {
        Connecting { files: Config::default(), timeout: DEFAULT_TIMEOUT }
    }
}

impl Connecting {
    /// Sets an option of the `tool`, which has no further ones.
    pub(crate) fn set(&mut self, tool: &str, name: &str, value: &str) -> Result<(), String> {
        let directive = match name {
            "--timeout" => {
                self.timeout = Duration::from_secs(number(name, value)?.clamp(1, u32::MAX.into()));
                return Ok(());
            }
            "--cacert" => "tls-ca-cert-file",
            "--cert" => "tls-cert-file",
            "--key" => "tls-key-file",
            _ => return Err(format!("unknown option {name:?}: see 'shoal {tool} --help'")),
        };
        self.files.set(directive, value).map(drop).map_err(|error| chain(&error))
    }

    /// The server at the `url` that the usage calls `name`, and the database in that URL.
    pub(crate) fn endpoint(&self, name: &str, url: &str) -> Result<(Endpoint, Option<usize>), String> {
        let url = Url::parse(url).map_err(|why| format!("{name}: {why}"))?;
        let password = url
            .password
            .or_else(|| std::env::var_os(format!("SHOAL_{name}_PASSWORD")).map(OsString::into_encoded_bytes));
        let mut login = password
            .filter(|word| !word.is_empty())
            .map_or_else(Vec::new, |password| vec![url.user, password]);
        login.retain(|word| !word.is_empty());
        let tls =
            url.is_tls.then(|| tls::connector(&self.files)).transpose().map_err(|error| chain(&error))?;
        Ok((Endpoint { address: url.address, source: "".into(), login, tls, timeout: self.timeout }, url.db))
    }
}
