//! What subcommands such as `shoal compare` share: how they read their arguments, are run, reach a server, and show their progress.

use crate::client::{Endpoint, Url};
use crate::config::Config;
use crate::error::{Error, chain};
use crate::server::tls;
use crate::tls::TlsConnector;
use crate::worker::tasks::erased;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{ArgMatches, Args, Command, Parser};
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use std::ffi::OsString;
use std::io::Write;
use std::process::ExitCode;
use std::time::Duration;

const HELP_TEMPLATE: &str = "{usage-heading} {usage}\n\n{about}\n\n{all-args}{after-help}";

/// Parses the arguments after a subcommand's name. If they ask for help, this prints it and returns `None`.
pub(crate) fn parse<T: Parser>(args: impl IntoIterator<Item = OsString>) -> Result<Option<T>, String> {
    Ok(parse_with_matches(args)?.map(|(parsed, _)| parsed))
}

/// [`parse`] for a caller that needs to know where each argument stood.
pub(crate) fn parse_with_matches<T: Parser>(
    args: impl IntoIterator<Item = OsString>,
) -> Result<Option<(T, ArgMatches)>, String> {
    let mut command =
        T::command().no_binary_name(true).args_override_self(true).term_width(0).help_template(HELP_TEMPLATE);
    match command.try_get_matches_from_mut(args).and_then(|all| Ok((T::from_arg_matches(&all)?, all))) {
        Ok(parsed) => Ok(Some(parsed)),
        Err(help) if help.kind() == ErrorKind::DisplayHelp => {
            write!(std::io::stdout(), "{help}").map(|()| None).map_err(|error| error.to_string())
        }
        Err(error) => Err(complaint(&command, error)),
    }
}

/// The cause of an `error` in one line. Of the user's words it shows the names of options, and the wrong values of long
/// ones. Any other may be a password: other programs take one with `-p`.
fn complaint(command: &Command, mut error: clap::Error) -> String {
    let is_unknown = error.kind() == ErrorKind::UnknownArgument;
    let is_of_long_option = error.kind() == ErrorKind::ValueValidation
        && matches!(error.get(ContextKind::InvalidArg), Some(ContextValue::String(name)) if name.starts_with("--"));
    let is_harmless = |word: &str| {
        word.is_empty()
            || is_unknown && (word.starts_with("--") || word.starts_with('-') && word.len() == 2)
            // A URL with a login may have slipped into the place of a missing value.
            || is_of_long_option && !word.contains('@')
    };
    let quoted = if is_unknown { ContextKind::InvalidArg } else { ContextKind::InvalidValue };
    if matches!(error.get(quoted), Some(ContextValue::String(word)) if !is_harmless(word)) {
        error.insert(quoted, ContextValue::String("<hidden>".into()));
    }
    let text = error.to_string();
    // The later paragraphs are tips, which quote the word again.
    let cause = text.trim_start_matches("error: ").lines().take_while(|line| !line.is_empty());
    format!("{}: see '{} --help'", Vec::from_iter(cause.map(str::trim)).join(" "), command.get_name())
}

/// Runs the `work` of the tool `name` with its `options`, if there are any. The exit code is the result of the work, or `failed`
/// after an error.
pub(crate) fn run<O>(
    name: &str,
    failed: u8,
    options: Result<Option<O>, String>,
    work: impl AsyncFnOnce(O) -> Result<u8, String>,
) -> ExitCode {
    let outcome = options.and_then(|options| {
        let Some(options) = options else { return Ok(0) };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.map_err(|error| error.to_string())?.block_on(erased(work(options)))
    });
    outcome.map_or_else(|why| fail(name, failed, &why), ExitCode::from)
}

/// Prints `why` the tool `name` has failed, and returns the exit code `failed`.
pub(crate) fn fail(name: &str, failed: u8, why: &str) -> ExitCode {
    // There is no other place to say it.
    let _ = writeln!(std::io::stderr(), "shoal {name}: {}", without_logins(why));
    ExitCode::from(failed)
}

/// Hides the logins of URLs in a `message`. One that was given in place of a file or a host is quoted like any other word.
pub(crate) fn without_logins(message: &str) -> String {
    let login = regex_lite::Regex::new(r"://\S*@").expect("a valid pattern");
    login.replace_all(message, "://<hidden>@").into()
}

/// A bar for `total` steps, with a message before it. It draws nothing unless the standard error is a terminal.
pub(super) fn progress_bar(total: u64) -> ProgressBar {
    let style =
        ProgressStyle::with_template("{msg}{wide_bar} {percent}% {eta} left").expect("a valid template");
    ProgressBar::new(total).with_style(style).with_finish(ProgressFinish::AndClear)
}

/// The options that say how servers are reached.
#[derive(Args)]
pub(crate) struct Connecting {
    /// How long to wait for a reply
    #[arg(long, value_name = "SECONDS", default_value_t = 30)]
    timeout: u32,
    /// Trust these authorities, whatever the server's name, and not those of the system
    #[arg(long, value_name = "FILE")]
    cacert: Option<String>,
    /// Present this certificate
    #[arg(long, value_name = "FILE")]
    cert: Option<String>,
    /// The private key of that certificate
    #[arg(long, value_name = "FILE")]
    key: Option<String>,
}

impl Connecting {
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
        let tls = url.is_tls.then(|| self.connector()).transpose().map_err(|error| chain(&error))?;
        let timeout = Duration::from_secs(self.timeout.max(1).into());
        Ok((Endpoint { address: url.address, source: "".into(), login, tls, timeout }, url.db))
    }

    fn connector(&self) -> Result<TlsConnector, Error> {
        let mut files = Config::default();
        for (directive, path) in
            [("tls-ca-cert-file", &self.cacert), ("tls-cert-file", &self.cert), ("tls-key-file", &self.key)]
        {
            files.set(directive, path.as_deref().unwrap_or_default())?;
        }
        tls::connector(&files)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Parser)]
    #[command(name = "shoal try")]
    struct Options {
        url: String,
        #[arg(long)]
        quiet: bool,
        #[command(flatten)]
        connecting: Connecting,
    }

    #[test]
    fn errors_name_their_cause_and_no_password() {
        for (line, cause) in [
            ("a redis://:hush@b", "unexpected argument"),
            ("a -ahush", "unexpected argument '-a'"),
            ("a --password=hush", "'--password'"),
            ("a --quiet=hush", "'--quiet'"),
            ("--timeout redis://:hush@b", "'--timeout <SECONDS>': invalid digit"),
            ("a --timeout soon", "invalid value 'soon' for '--timeout"),
            ("a --timeout", "a value is required for '--timeout"),
            ("--quiet", "not provided: <URL>: see 'shoal try --help'"),
        ] {
            let why = parse::<Options>(line.split(' ').map(OsString::from)).err().unwrap_or_default();
            assert!(why.contains(cause) && !why.contains("hush") && !why.contains('\n'), "{line}: {why}");
        }
    }

    #[test]
    fn a_misplaced_url_shows_no_password() {
        let message = without_logins("cannot read redis://me:h@sh@db:1: no such file");
        assert_eq!(message, "cannot read redis://<hidden>@db:1: no such file");
    }
}
