//! Runs a memcached request as a command of a transaction. That keeps the order of a pipeline (`routing/combined.rs`), and makes `flush_all` atomic.
//!
//! These commands are not in the table, so no client can send them.

use super::{Progress, binary, run};
use crate::engine::context::RequestContext;
use crate::engine::error::{self, CmdError};
use crate::engine::keys::Purpose;
use crate::engine::memcache::ANSWERED;
use crate::engine::record::report::{self, Detail};
use crate::engine::table::command::{Command, Cx, Group, Merge, Spread, command, flag};
use crate::engine::table::facts::Fact;
use crate::engine::table::spec;
use crate::state::memcache::Count;
use shoal_protocol::memcache::{Limits, RequestParser};
use shoal_protocol::resp::Args;

/// The commands for a request that only reads its key, for one that may change it, and for a flush. Their arguments are the key, if any, and the request's bytes.
pub(crate) static COMMANDS: [Command; 3] = [
    command("memcached read", 3, Group::Server, call)
        .flags(flag::READONLY)
        .keys(spec::READ)
        .fact(Fact::RunsItem),
    command("memcached write", 3, Group::Server, call)
        .flags(flag::WRITE.or(flag::DENYOOM))
        .keys(spec::ACCESS_UPDATE)
        .fact(Fact::RunsItem),
    command("memcached flush", 2, Group::Server, call)
        .flags(flag::WRITE.or(flag::WHOLE).or(flag::ATOMIC))
        .spread(Spread::Partitions(Merge::Same))
        .fact(Fact::Flushes)
        .fact(Fact::RunsItem),
];

/// Answers with [`ANSWERED`], the reply of memcached and its report.
fn call(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let Cx { state, stats, ref mut client, ref mut keys, ref mut out, ref mut clock, .. } = *cx;
    let mut context = RequestContext { state, stats, client, out, clock, pause: None };
    keys.purpose = Purpose::Other;
    context.out.raw(ANSWERED);
    context.client.report.begin(Detail::Figures);
    let ran = report::capture(&mut context, true, |context| {
        // The client's node has checked the size.
        let (raw, limits) = (&args[args.len() - 1], Limits { max_item: usize::MAX, ..Limits::default() });
        context.stats.memcache.add(Count::Requests);
        Some(if raw.first() == Some(&shoal_protocol::memcache::binary::MAGIC) {
            let parsed = shoal_protocol::memcache::binary::RequestParser::new().parse(raw, &limits);
            binary::run(context, Some(keys), &parsed.ok()??.0, &mut Progress::Fresh)
        } else {
            run(context, Some(keys), &RequestParser::new().parse(raw, &limits).ok()??.0, &mut Progress::Fresh)
        })
    });
    context.client.report.write(|bytes| context.out.raw(bytes));
    context.client.report.begin(Detail::Off);
    ran.map(drop).ok_or(error::SYNTAX)
}
