//! `shoal health`: the health check of a container, and the socket at which the node answers it.
//!
//! The image names a Unix socket in the environment, which the node and the check both inherit. So the check works
//! whatever ports, addresses, passwords and certificates the node is given. The socket takes no input and tells only
//! whether the node serves, and in a second line whether it may stop.

use crate::command::cluster::safety;
use crate::os;
use crate::state::State;
use std::ffi::OsString;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::AsyncWriteExt;

/// The variable with the path of the socket.
const VARIABLE: &str = "SHOAL_HEALTH_SOCKET";
/// The good answers, by their lines; any other gives a reason.
const READY: &str = "ready";
const SAFE: &str = "safe";
const MAX_ANSWER_BYTES: u64 = 1024;
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause after a failure to accept, as when the process has no descriptor left.
const ACCEPT_DELAY: Duration = Duration::from_millis(100);
/// How often `--wait` asks.
const WAIT_INTERVAL: Duration = Duration::from_millis(200);

const USAGE: &str = "\
Usage: shoal health [--safe] [--wait SECONDS] [SOCKET]

Prints `ready` and exits with 0 if a node serves; otherwise prints why not and exits with 1.
  --safe          ask instead whether it has its copies, and could die now without loss or outage; prints `safe`
  --wait SECONDS  ask again until the answer is good, or has not changed for so long
A node answers at the Unix socket that SHOAL_HEALTH_SOCKET names in its environment. That is also the default of SOCKET.";

/// Runs `shoal health` with the arguments after these words.
pub fn check(args: impl Iterator<Item = OsString>) -> ExitCode {
    let args: Vec<_> = args.collect();
    let (text, is_good) = match Question::parse(&args) {
        _ if args.iter().any(|word| word == "-h" || word == "--help") => (USAGE.into(), true),
        Ok(question) => question.verdict(),
        Err(why) => (format!("{why}\n\n{USAGE}"), false),
    };
    let _ = writeln!(io::stdout(), "{text}");
    // Docker reserves the other codes.
    if is_good { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

struct Question {
    path: PathBuf,
    is_safe: bool,
    /// For how long a bad answer may stay the same.
    patience: Duration,
}

impl Question {
    fn parse(args: &[OsString]) -> Result<Question, String> {
        let (mut path, mut is_safe, mut patience, mut args) = (None, false, Duration::ZERO, args.iter());
        while let Some(word) = args.next() {
            match word.to_str() {
                Some("--safe") => is_safe = true,
                Some("--wait") => {
                    let seconds = args.next().and_then(|word| word.to_str()?.parse().ok());
                    patience = Duration::from_secs(seconds.ok_or("--wait needs a number of seconds")?);
                }
                _ if path.is_none() && !word.as_encoded_bytes().starts_with(b"--") => {
                    path = Some(word.into())
                }
                _ => return Err(format!("unexpected argument {word:?}")),
            }
        }
        let path = path.or_else(socket).ok_or(format!("neither SOCKET nor {VARIABLE} names a socket"))?;
        Ok(Question { path, is_safe, patience })
    }

    /// What the node says in the end, and whether that is good.
    fn verdict(&self) -> (String, bool) {
        let (mut last, mut since) = (String::new(), Instant::now());
        loop {
            let answer = ask(&self.path, self.is_safe.into())
                .unwrap_or_else(|error| format!("no node answers at {}: {error}. SOCKET is the Unix socket that a node's {VARIABLE} names", self.path.display()));
            if answer != last {
                (last, since) = (answer, Instant::now());
            }
            let is_good = last == if self.is_safe { SAFE } else { READY };
            if is_good || since.elapsed() >= self.patience {
                return (last, is_good);
            }
            std::thread::sleep(WAIT_INTERVAL);
        }
    }
}

/// This `line` of the answer of the node at `path`.
fn ask(path: &Path, line: usize) -> io::Result<String> {
    let stream = os::connect_unix(path)?;
    stream.set_read_timeout(Some(ANSWER_TIMEOUT))?;
    let answer = io::read_to_string(stream.take(MAX_ANSWER_BYTES)).map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => io::ErrorKind::TimedOut.into(),
        _ => error,
    })?;
    match answer.lines().nth(line) {
        Some(line) => Ok(line.into()),
        None if answer.is_empty() => Err(io::ErrorKind::UnexpectedEof.into()),
        None => Ok("unknown: the node runs a version that does not tell; see CLUSTER STATUS".into()),
    }
}

/// Answers health checks, if the environment names a socket. A node that cannot listen there still serves.
pub(super) async fn serve(state: Arc<State>) {
    let Some(path) = socket() else { return };
    let listener = match os::bind_unix(&path).and_then(os::AsyncLocalListener::from_std) {
        Ok(listener) => listener,
        Err(error) => return tracing::warn!("{VARIABLE}: cannot listen on {}: {error}", path.display()),
    };
    loop {
        let Ok((mut stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_DELAY).await;
            continue;
        };
        let safety = safety::check(&state).err().unwrap_or(SAFE.into());
        // Two lines fit into the buffer of a new socket, so no client can make this wait.
        let _ = stream.write_all(format!("{}\n{safety}\n", status(&state)).as_bytes()).await;
    }
}

/// Whether the node serves, or why not, in one line.
pub(super) fn status(state: &State) -> String {
    state.readiness().map_or_else(|why| why.to_string(), |()| READY.into())
}

fn socket() -> Option<PathBuf> {
    std::env::var_os(VARIABLE).filter(|path| !path.is_empty()).map(PathBuf::from)
}
