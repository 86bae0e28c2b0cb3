//! CLUSTER MEET: checks the address, and leaves the rest to the member's thread (`membership/meeting.rs`).

use super::admin;
use crate::engine::error::{self, CmdError};
use crate::engine::parse;
use crate::engine::table::command::Cx;
use crate::state::cluster::Meeting;
use shoal_protocol::resp::Args;

/// Maximum length of a host name.
const MAX_HOST_BYTES: usize = 253;

/// CLUSTER MEET ip port [cluster-bus-port]
pub(super) fn meet(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    if args.len() > 5 {
        return Err(error::wrong_arity(cx.command.name));
    }
    super::must_be_member(cx.state)?;
    let number = |which: &str, arg: &[u8]| {
        parse::int(arg)
            .map_err(|_| CmdError::quoting(&[b"ERR Invalid ", which.as_bytes(), b" port specified: ", arg]))
    };
    let (port, bus) = (number("base", &args[3])?, args.get(4).map(|bus| number("bus", bus)).transpose()?);
    let is_host = (1..=MAX_HOST_BYTES).contains(&args[2].len())
        && args[2].iter().all(|byte| byte.is_ascii_alphanumeric() || b".-_:".contains(byte));
    if !is_host || bus.into_iter().chain([port]).any(|port| !(1..=65535).contains(&port)) {
        return Err(CmdError::quoting(&[b"ERR Invalid node address specified: ", &args[2], b":", &args[3]]));
    }
    let bus = bus.map_or_else(String::new, |bus| format!("@{bus}"));
    let seed = format!("{}:{port}{bus}", String::from_utf8_lossy(&args[2]));
    let answer = admin::defer(cx, args)?;
    let done = move |met: Result<(), String>| {
        answer(met.map(|()| "OK".into()).map_err(|why| CmdError::quoting(&[b"ERR ", why.as_bytes()])));
    };
    cx.state.cluster.meetings.send(Meeting { seed, done: Box::new(done) });
    Ok(())
}
