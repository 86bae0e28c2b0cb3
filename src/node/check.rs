//! The part of `--check-config` that takes more than the directives: users, renamed commands, and the files that a start reads.

use crate::command::server::acl;
use crate::config::table::Id;
use crate::config::{self, Config, Startup, id};
use crate::engine::table::rename;
use crate::error::Error;
use crate::server::tls;
use crate::state::State;
use crate::state::memcache::logins;
use std::ffi::OsString;

/// [`config::parse_command_line`] for the `shoal` program, whose `--check-config` finds what would stop a start.
pub fn parse_command_line(args: impl IntoIterator<Item = OsString>) -> Result<Startup, Error> {
    config::parse_and_check(args, check)
}

/// Returns a line for each file that is missing. That is no error, as configurations are often checked on another machine.
fn check(config: Config) -> Result<String, Error> {
    let state = State::new(config, 1, acl::catalogue());
    let (config, mut remarks) = (&state.config, String::new());
    let mut are_there = |files: &[Id]| {
        let before = remarks.len();
        for (name, path) in files.iter().filter_map(|file| Some((file.name(), config.path(*file)?))) {
            if let Err(why) = std::fs::File::open(&path) {
                remarks += &format!(
                    "Warning: {name} was not checked, and may keep the node from starting: {}: {why}\n",
                    path.display()
                );
            }
        }
        remarks.len() == before
    };
    rename::check(config)?;
    if are_there(&tls::reload::FILES) && are_there(&[id::TLS_CA_CERT_DIR]) {
        tls::load(config)?;
        tls::for_upstreams(config)?;
    }
    if are_there(&[id::ACLFILE]) {
        acl::load_users(&state)?;
    }
    if are_there(&[id::MEMCACHED_AUTH_FILE]) {
        logins::Lines::read(config)?;
    }
    Ok(remarks)
}
