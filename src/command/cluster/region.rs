//! CLUSTER REGION: prefixes whose keys lie in one partition. The connection waits while `regions/` does the work.

use super::admin::{defer_with, map};
use crate::cluster::metadata::Metadata;
use crate::cluster::regions::MAX_PREFIX_BYTES;
use crate::engine::error::{self, CmdError};
use crate::engine::parse;
use crate::engine::table::command::Cx;
use crate::state::keyspace::partition::{SLOTS_PER_PARTITION, has_hash_tag};
use crate::state::regions::{Done, Listed, RegionRequest};
use shoal_protocol::resp::{Args, Output};

const NO_DATABASE: &str = "ERR the database is not an integer: give its number, and then the prefix";

/// CLUSTER REGION ADD db prefix | DEL db prefix | LIST
pub(super) fn region(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let is = |word| parse::is(&args[2], word);
    let order = match args.len() {
        3 if is("list") && !cx.state.cluster.is_on() => {
            cx.out.array(0);
            return Ok(());
        }
        3 if is("list") => {
            let map = map(cx)?;
            RegionRequest::List(done(cx, args, move |all: Vec<Listed>, out| write_list(&map, &all, out))?)
        }
        5 if is("add") || is("del") => {
            let db = parse::int(&args[3]).map_err(|_| CmdError::new(NO_DATABASE))?;
            let db = usize::try_from(db).ok().filter(|db| *db < cx.state.keyspace.databases());
            let (db, prefix) = (db.ok_or(error::BAD_DB)?, args[4].to_vec());
            if prefix.len() > MAX_PREFIX_BYTES {
                return Err(CmdError::with(format!(
                    "ERR the prefix of a region has at most {MAX_PREFIX_BYTES} bytes"
                )));
            }
            if is("add") && has_hash_tag(&prefix) {
                return Err(CmdError::new("ERR keys with this hash tag lie in one partition already"));
            }
            if is("add") && prefix.ends_with(b"*") {
                return Err(CmdError::new("ERR a region has a prefix, not a pattern: leave out the *"));
            }
            map(cx)?;
            crate::command::server::shared_settings::must_be_changeable(cx)?;
            let done = done(cx, args, |(), out| out.ok())?;
            if is("add") {
                RegionRequest::Add(db, prefix, done)
            } else {
                RegionRequest::Remove(db, prefix, done)
            }
        }
        _ => {
            return Err(CmdError::new(
                "ERR syntax error: CLUSTER REGION takes ADD db prefix, DEL db prefix or LIST",
            ));
        }
    };
    cx.state.regions.orders.send(order);
    Ok(())
}

/// Makes the connection wait for a result, which `write` turns into its reply.
fn done<T: 'static>(
    cx: &mut Cx,
    args: Args,
    write: impl FnOnce(T, &mut Output) + Send + 'static,
) -> Result<Done<T>, CmdError> {
    let answer = defer_with(cx, args, write)?;
    Ok(Box::new(move |result| answer(result.map_err(|why| CmdError::with(format!("ERR {why}"))))))
}

fn write_list(map: &Metadata, all: &[Listed], out: &mut Output) {
    out.array(all.len());
    for Listed { db, prefix, node, home, usage, made, state } in all {
        out.map(9);
        out.bulk(b"db");
        out.int(*db as i64);
        out.bulk(b"prefix");
        out.bulk(prefix);
        out.bulk(b"node");
        match node.and_then(|node| map.members.get(&node)) {
            Some(member) => out.bulk(member.address().as_bytes()),
            None => out.null(),
        }
        let first = u16::from(*home) * SLOTS_PER_PARTITION;
        out.bulk(b"slots");
        out.bulk(format!("{first}-{}", first + SLOTS_PER_PARTITION - 1).as_bytes());
        let figures = usage.map(|usage| [usage.keys, usage.bytes, usage.requests]);
        for (at, name) in ["keys", "memory", "requests"].into_iter().enumerate() {
            out.bulk(name.as_bytes());
            match figures {
                Some(figures) => out.int(figures[at] as i64),
                None => out.null(),
            }
        }
        out.bulk(b"made");
        out.bulk(made.as_bytes());
        out.bulk(b"state");
        out.bulk(state.as_bytes());
    }
}
