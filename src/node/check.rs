//! What stops a start, found without one: `--check-config`.
//!
//! A start and the check read their files by the same function, [`load`]. What a start goes on to take, the check only probes: the
//! node that is to be restarted may still have its ports, sockets and data.

use super::{must_be_reached, service};
use crate::command::server::acl;
use crate::config::{self, Config, Startup, id};
use crate::engine::table::rename;
use crate::error::Error;
use crate::persistence::{self, file};
use crate::server::{listeners, tls, unix};
use crate::state::State;
use crate::state::memcache::logins;
use crate::transport::outgoing;
use std::ffi::OsString;

/// [`config::parse_command_line`] for the `shoal` program, whose `--check-config` finds what would stop a start. Call this before
/// starting threads, as the check obeys `run-as-user`.
pub fn parse_command_line(args: impl IntoIterator<Item = OsString>) -> Result<Startup, Error> {
    config::parse_and_check(args, check)
}

/// The state and the TLS setup of a node with `config`, from the files that it names. This changes nothing outside the process.
pub(super) fn load(config: Config, workers: usize) -> Result<(State, tls::Tls), Error> {
    rename::check(&config)?;
    config.check_caches().map_err(Error::Conflict)?;
    outgoing::probe(&config.text(id::BIND_SOURCE_ADDR)).map_err(|error| Error::Failed(error.to_string()))?;
    let (tls, upstream_tls) = (tls::load(&config)?, tls::for_upstreams(&config)?);
    let state = State::new(config, workers, acl::catalogue());
    acl::load_users(&state)?;
    state.memcache.logins.replace(logins::Lines::read(&state.config)?);
    *state.upstreams.tls.write() = upstream_tls;
    Ok((state, tls))
}

/// Goes through the steps of a start, in their order. Returns a line for each thing that it cannot judge.
fn check(config: Config) -> Result<String, Error> {
    must_be_reached(&config)?;
    if let Some(path) = config.path(id::LOGFILE) {
        file::probe_writing(&path).map_err(|source| Error::Write { path, source })?;
    }
    service::switch_user(&config)?;
    let pid_warning = config.path(id::PIDFILE).and_then(|path| {
        let error = file::probe_writing(&path).err()?;
        Some(format!("Warning: cannot write pidfile {}: {error}\n", path.display()))
    });
    let (state, tls) = load(config, 1)?;
    let config = &state.config;
    let (cluster, cluster_port) = crate::membership::probe(config)?;
    let mut taken = Vec::from_iter(listeners::probe(config, cluster_port)?.iter().map(ToString::to_string));
    for directive in [id::UNIXSOCKET, id::MEMCACHED_UNIXSOCKET] {
        let Some(path) = config.path(directive) else { continue };
        let address = path.display().to_string();
        match unix::probe(config, &path) {
            Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => taken.push(address),
            probed => probed.map_err(|source| Error::Listen {
                directive: directive.name().into(),
                address,
                source,
            })?,
        }
    }
    let mut remarks = persistence::start::probe(&state, cluster).map_err(Error::Failed)?;
    remarks.extend(tls.warnings().iter().map(|warning| format!("Warning: {warning}\n")));
    remarks.extend(pid_warning);
    if !taken.is_empty() {
        remarks +=
            &format!("Warning: the node starts only once these are no longer in use: {}\n", taken.join(", "));
    }
    Ok(remarks)
}
