//! `shoal health`: the health check of a container, and the socket at which the node answers it.
//!
//! The image names a Unix socket in the environment, which the node and the check both inherit. So the check works
//! whatever ports, addresses, passwords and certificates the node is given. The socket takes no input and tells only
//! whether the node serves, and in a second line whether it may stop.

use crate::command::cluster::safety;
use crate::import::tool;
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

/// Runs `shoal health` with the arguments after these words.
pub fn check(args: impl Iterator<Item = OsString>) -> ExitCode {
    let (text, is_good) = match tool::parse::<Question>(args) {
        Ok(None) => return ExitCode::SUCCESS,
        Ok(Some(question)) => question.verdict(),
        Err(why) => return tool::fail("health", 1, &why),
    };
    let _ = writeln!(io::stdout(), "{}", tool::without_logins(&text));
    // Docker reserves the other codes.
    if is_good { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Prints `ready` and exits with 0 if a node serves; otherwise prints why not and exits with 1.
#[derive(clap::Parser)]
#[command(name = "shoal health", verbatim_doc_comment)]
struct Question {
    /// The Unix socket that SHOAL_HEALTH_SOCKET names in the node's environment. That variable is also the default
    socket: Option<PathBuf>,
    /// Ask instead whether it has its copies, and could die now without loss or outage; prints `safe`
    #[arg(long = "safe")]
    is_safe: bool,
    /// Ask again until the answer is good, or has not changed for so long
    #[arg(long = "wait", value_name = "SECONDS", default_value_t = 0)]
    patience_s: u64,
}

impl Question {
    /// What the node says in the end, and whether that is good.
    fn verdict(self) -> (String, bool) {
        let Some(path) = self.socket.or_else(socket) else {
            return (
                format!("neither SOCKET nor {VARIABLE} names a socket: see 'shoal health --help'"),
                false,
            );
        };
        let (mut last, mut since) = (String::new(), Instant::now());
        loop {
            let answer = ask(&path, self.is_safe.into())
                .unwrap_or_else(|error| format!("no node answers at {}: {error}. SOCKET is the Unix socket that a node's {VARIABLE} names", path.display()));
            if answer != last {
                (last, since) = (answer, Instant::now());
            }
            let is_good = last == if self.is_safe { SAFE } else { READY };
            if is_good || since.elapsed().as_secs() >= self.patience_s {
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
