//! Connections to `sentinel-port`, on which a node has only the commands of a Redis Sentinel.
//!
//! They run like those of any connection. The few that answer differently ask [`is_used_by`].

use crate::engine;
use crate::engine::admit::{self, permission};
use crate::engine::client::Client;
use crate::engine::context::{Flow, Prefetched, RequestContext};
use crate::engine::error::CmdError;
use crate::engine::table::command::Channels;
use crate::engine::table::facts::Fact;
use crate::engine::table::{self, Row, rename};
use crate::state::clients::client_flag;
use shoal_protocol::resp::{Args, OwnedArgs, Proto};

/// The channel on which sentinels tell each other of themselves.
const HELLO_CHANNEL: &[u8] = b"__sentinel__:hello";
const ONLY_HELLO: CmdError = CmdError::new("ERR Only HELLO messages are accepted by Sentinel instances.");

/// Whether `client` is connected to `sentinel-port`.
#[inline]
pub(crate) fn is_used_by(client: &Client) -> bool {
    client.shared.has_flag(client_flag::SENTINEL)
}

/// Whether the command of `row` exists for `client`.
pub(crate) fn offers(client: &Client, row: &Row) -> bool {
    !is_used_by(client) || row.is(Fact::OfSentinel) && !row.is(Fact::NotOfSentinel)
}

/// Runs one request.
#[cold]
pub(crate) fn call(context: &mut RequestContext, args: Args) -> Flow {
    // Clients must find a master while its own are paused.
    context.client.is_unpaused = true;
    let own = rename::resolve(context.state, args).ok().flatten();
    let request = own.as_ref().map_or(args, OwnedArgs::as_args);
    let container = request.get(0).and_then(table::by_name);
    let refusal = match (container, table::find_any_count(request)) {
        (Some(container), _) if !offers(context.client, container) => table::unknown(args),
        (Some(container), Some(row)) if !offers(context.client, row) => {
            table::unknown_subcommand(container, &args[1])
        }
        (_, Some(row))
            if row.command.channels == Channels::First
                && row.command.takes(args.len())
                && may_publish(context) =>
        {
            match permission::admit(context, row, request) {
                // Nodes know each other without such messages.
                Ok(()) if request[1] == *HELLO_CHANNEL => {
                    context.out.int(1);
                    return Flow::Next;
                }
                Ok(()) => ONLY_HELLO,
                Err(error) => error,
            }
        }
        _ => return engine::call(context, args, &Prefetched::default()),
    };
    // It counts for none of the node's commands.
    admit::reject(context, args.first(0), &refusal)
}

/// Whether the connection may send more than the commands for subscribers.
fn may_publish(context: &RequestContext) -> bool {
    context.client.subscriptions.is_empty() || context.out.proto == Proto::Resp3
}
