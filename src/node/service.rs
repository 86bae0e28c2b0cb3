//! What init scripts and service managers expect of a server: it can run in the background and as another
//! user, writes a pid file, and reports when it is ready.

use crate::config::{Config, id, to_bytes};
use crate::error::Error;
use crate::os;
use crate::state::State;
use std::ffi::OsString;
use std::fs;
use std::io::{self, PipeWriter, Read, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// How often a node that does not serve yet looks whether it does.
const READINESS_INTERVAL: Duration = Duration::from_millis(20);
/// How often a node tells systemd what it waits for.
const STATUS_INTERVAL: Duration = Duration::from_secs(2);
/// For how long systemd is then to wait for the next word.
const START_EXTENSION: Duration = Duration::from_secs(60);

/// A background process whose parent waits until it is ready.
pub struct Background {
    parent: PipeWriter,
}

/// Moves to the background if `config` says so and no service manager supervises this process. Call this
/// before starting threads.
///
/// Only the child returns. The parent exits with code 0 once the child is ready, or with 1 if it fails.
pub fn detach(config: &Config) -> Result<Option<Background>, Error> {
    if !config.flag(id::DAEMONIZE) || is_supervised(config) {
        return Ok(None);
    }
    let fail = |source| Error::Thread { source };
    let (mut child, parent) = io::pipe().map_err(fail)?;
    // SAFETY: no thread has been started.
    if unsafe { os::fork() }.map_err(fail)? {
        drop(child);
        os::leave_terminal();
        return Ok(Some(Background { parent }));
    }
    drop(parent);
    let is_ready = child.read_exact(&mut [0]).is_ok();
    std::process::exit(i32::from(!is_ready));
}

/// Whether a service manager that `supervised` allows has started this process.
fn is_supervised(config: &Config) -> bool {
    let is_set = |variable| std::env::var_os(variable).is_some();
    let (systemd, upstart) = (is_set("NOTIFY_SOCKET"), is_set("UPSTART_JOB"));
    match config.choice(id::SUPERVISED) {
        "systemd" => systemd,
        "upstart" => upstart,
        "auto" => systemd || upstart,
        _ => false,
    }
}

/// Becomes the user that `run-as-user` names, with that user's group and no other, if this process is root's.
/// Call this before starting threads.
pub fn switch_user(config: &Config) -> Result<(), Error> {
    let name = config.text(id::RUN_AS_USER);
    if name.is_empty() {
        return Ok(());
    }
    // Only root may raise the hard limit. The node reports it if that was not enough.
    let as_root = || _ = super::reconfigure::reserve_descriptors(config);
    os::switch_user(&to_bytes(&name), as_root)
        .map_err(|why| Error::Conflict(format!("cannot run as the user {name}: {why}")))
}

impl Background {
    /// Detaches from the terminal and lets the parent exit.
    pub fn ready(mut self) -> io::Result<()> {
        os::silence_standard_streams()?;
        self.parent.write_all(&[1])
    }
}

/// The pid file, removed when dropped.
pub struct PidFile(PathBuf);

impl PidFile {
    /// [`PidFile::write`] for a node that may yet fail to start. The file of a process that is running stays as it is.
    pub fn write_if_free(config: &Config) -> Option<PidFile> {
        let is_taken = names_running_process(&config.path(id::PIDFILE)?).unwrap_or(false);
        if is_taken { None } else { PidFile::write(config) }
    }

    /// Writes the pid file, if `config` names one. As in Redis, a failure does not stop the node.
    pub fn write(config: &Config) -> Option<PidFile> {
        let path = config.path(id::PIDFILE)?;
        match fs::write(&path, format!("{}\n", std::process::id())) {
            Ok(()) => Some(PidFile(path)),
            Err(error) => {
                tracing::warn!("cannot write pidfile {}: {error}", path.display());
                None
            }
        }
    }
}

impl Drop for PidFile {
    fn drop(&mut self) {
        // Another node may have written the file since.
        if pid_in(&self.0) == Some(std::process::id()) {
            crate::persistence::file::discard(&self.0);
        }
    }
}

fn pid_in(path: &std::path::Path) -> Option<u32> {
    fs::read_to_string(path).ok()?.trim().parse().ok()
}

/// Whether the pid file at `path` is that of another process that is running; `None` if there is no such file or process.
fn names_running_process(path: &std::path::Path) -> Option<bool> {
    /// By how much the times of processes may differ from those of files.
    const SLACK: Duration = Duration::from_secs(2);
    let pid = pid_in(path).filter(|pid| *pid != std::process::id())?;
    let file_age = path.metadata().ok()?.modified().ok()?.elapsed().unwrap_or_default();
    // A process that is younger than the file has only inherited the number, as after a reboot.
    Some(os::process_age(pid)? + SLACK >= file_age)
}

/// Reports `READY=1` once the node serves.
pub(super) async fn report_ready(state: &State) {
    if notify_socket(&state.config).is_none() {
        return;
    }
    while state.readiness().is_err() {
        sleep(READINESS_INTERVAL).await;
    }
    notify(&state.config, "READY=1");
}

/// Keeps the line of `systemctl status` current. Until the node has served, it also asks for more time: loading may take
/// long, the other members may start much later, and a restart would help with neither. So does a member that is being
/// stopped: its hand-over ends by itself unless it makes progress.
pub(super) async fn report_status(state: Arc<State>) {
    let (mut reported, mut has_served) = (String::new(), false);
    while notify_socket(&state.config).is_some() {
        sleep(STATUS_INTERVAL).await;
        let status = super::health::status(&state);
        has_served |= state.readiness().is_ok();
        if (!has_served || state.is_leaving()) && !state.is_stopping() {
            let extension_us = START_EXTENSION.as_micros();
            notify(&state.config, &format!("STATUS={status}\nEXTEND_TIMEOUT_USEC={extension_us}"));
        } else if status != reported {
            notify(&state.config, &format!("STATUS={status}"));
        }
        reported = status;
    }
}

/// Where systemd listens, if it started this process and `config` says so.
fn notify_socket(config: &Config) -> Option<OsString> {
    std::env::var_os("NOTIFY_SOCKET").filter(|_| matches!(config.choice(id::SUPERVISED), "systemd" | "auto"))
}

/// Reports `news`, such as `READY=1`, to systemd, if systemd started this process and `config` says so.
pub(crate) fn notify(config: &Config, news: &str) {
    let Some(path) = notify_socket(config) else { return };
    if let Err(error) = os::notify_systemd(&path, news) {
        tracing::warn!("cannot tell the service manager {news}: {error}");
    }
}

/// Logs the node's addresses, and how to test that it works.
pub fn announce(node: &super::Node) {
    let mut places = Vec::new();
    let mut hints = Vec::new();
    for (name, directive, hint) in [
        ("RESP", id::PORT, "redis-cli -h HOST -p PORT ping"),
        ("memcached", id::MEMCACHED_PORT, "echo version | nc -q1 HOST PORT"),
        ("RESP over TLS", id::TLS_PORT, "redis-cli --tls --cacert FILE -h HOST -p PORT ping"),
        ("memcached over TLS", id::MEMCACHED_TLS_PORT, "openssl s_client -connect HOST:PORT"),
        ("HTTP", id::ADMIN_PORT, "curl http://HOST:PORT/health/ready"),
        ("Sentinel", id::SENTINEL_PORT, "redis-cli -h HOST -p PORT sentinel masters"),
        ("RESP for cluster-aware clients", id::CLUSTER_CLIENT_PORT, "redis-cli -c -h HOST -p PORT ping"),
        ("State Server", id::STATE_SERVER_PORT, "nc -vz HOST PORT"),
    ] {
        let addresses = node.listeners.addresses(directive);
        let Some(first) = addresses.first() else { continue };
        let all: Vec<String> = addresses.iter().map(ToString::to_string).collect();
        places.push(format!("{name} on {}", all.join(", ")));
        let is_local = first.ip() == std::net::Ipv4Addr::LOCALHOST || first.ip().is_unspecified();
        let host = if is_local { "localhost".to_string() } else { first.ip().to_string() };
        let hint = if is_local { hint.replace("-h HOST ", "") } else { hint.to_string() };
        hints.push(hint.replace("HOST", &host).replace("PORT", &first.port().to_string()));
    }
    if let Some(socket) = node.state().config.path(id::MEMCACHED_UNIXSOCKET) {
        places.push(format!("memcached on {}", socket.display()));
    }
    if let Some(socket) = node.state().config.path(id::UNIXSOCKET) {
        places.push(format!("RESP on {}", socket.display()));
        hints.push(format!("redis-cli -s {} ping", socket.display()));
    }
    if places.is_empty() && node.state().config.get(&[b"cache"]).iter().any(|(_, caches)| !caches.is_empty())
    {
        return tracing::info!("Ready to accept connections on the ports of the caches");
    }
    if let Some(port) = node.state.config.cluster_port().filter(|_| node.state.cluster.port() != 0) {
        places.push(format!("other nodes on port {port}"));
    }
    hints.truncate(2);
    tracing::info!("Ready to accept connections: {}; try: {}", places.join("; "), hints.join(" or: "));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pid_file_lives_as_long_as_its_owner() {
        let path = std::env::temp_dir().join(format!("shoal-pid-{}", std::process::id()));
        let mut config = Config::default();
        assert!(PidFile::write(&config).is_none());
        config.set("pidfile", &path.to_string_lossy()).expect("a path");
        let file = PidFile::write(&config).expect("can be written");
        assert_eq!(fs::read_to_string(&path).expect("is there"), format!("{}\n", std::process::id()));
        drop(file);
        assert!(!path.exists());
        config.set("pidfile", "/no/such/directory/pid").expect("a path");
        assert!(PidFile::write(&config).is_none());
    }
}
