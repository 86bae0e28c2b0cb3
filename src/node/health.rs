//! `shoal health`: the health check of a container, and the socket at which the node answers it.
//!
//! The image names a Unix socket in the environment, which the node and the check both inherit. So the check works
//! whatever ports, addresses, passwords and certificates the node is given. The socket takes no input and tells only
//! whether the node serves.

use crate::server::unix;
use crate::state::State;
use std::ffi::OsString;
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::UnixListener;

/// The variable with the path of the socket.
const VARIABLE: &str = "SHOAL_HEALTH_SOCKET";
/// The answer of a node that serves; any other gives a reason.
const READY: &str = "ready";
const MAX_ANSWER_BYTES: u64 = 1024;
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause after a failure to accept, as when the process has no descriptor left.
const ACCEPT_DELAY: Duration = Duration::from_millis(100);

const USAGE: &str = "\
Usage: shoal health [SOCKET]

Prints `ready` and exits with 0 if a node serves; otherwise prints why not and exits with 1.
A node answers at the Unix socket that SHOAL_HEALTH_SOCKET names in its environment. That is also the default of SOCKET.";

/// Runs `shoal health` with the arguments after these words.
pub fn check(args: impl Iterator<Item = OsString>) -> ExitCode {
    let (text, is_good) = match (&args.collect::<Vec<_>>()[..], socket()) {
        ([word], _) if word == "-h" || word == "--help" => (USAGE.into(), true),
        ([path], _) => verdict(Path::new(path)),
        ([], Some(path)) => verdict(&path),
        _ => (USAGE.into(), false),
    };
    let _ = writeln!(io::stdout(), "{text}");
    // Docker reserves the other codes.
    if is_good { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// What the node at `path` says, and whether it serves.
fn verdict(path: &Path) -> (String, bool) {
    match ask(path) {
        Ok(answer) => (answer.clone(), answer == READY),
        Err(error) => (format!("no node answers at {}: {error}", path.display()), false),
    }
}

fn ask(path: &Path) -> io::Result<String> {
    let stream = UnixStream::connect(path)?;
    stream.set_read_timeout(Some(ANSWER_TIMEOUT))?;
    let answer = io::read_to_string(stream.take(MAX_ANSWER_BYTES)).map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => io::ErrorKind::TimedOut.into(),
        _ => error,
    })?;
    answer.lines().next().map(String::from).ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
}

/// Answers health checks, if the environment names a socket. A node that cannot listen there still serves.
pub(super) async fn serve(state: Arc<State>) {
    let Some(path) = socket() else { return };
    let listener = match unix::bind(&path).and_then(UnixListener::from_std) {
        Ok(listener) => listener,
        Err(error) => return tracing::warn!("{VARIABLE}: cannot listen on {}: {error}", path.display()),
    };
    loop {
        let Ok((mut stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_DELAY).await;
            continue;
        };
        // One line fits into the buffer of a new socket, so no client can make this wait.
        let _ = stream.write_all(format!("{}\n", status(&state)).as_bytes()).await;
    }
}

/// Whether the node serves, or why not, in one line.
pub(super) fn status(state: &State) -> String {
    state.readiness().map_or_else(|why| why.to_string(), |()| READY.into())
}

fn socket() -> Option<PathBuf> {
    std::env::var_os(VARIABLE).filter(|path| !path.is_empty()).map(PathBuf::from)
}
