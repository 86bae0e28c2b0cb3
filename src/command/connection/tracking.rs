//! CLIENT TRACKING and related commands: invalidation messages for client-side caching.

use crate::engine::client::{Client, other_clients};
use crate::engine::error::{self, CmdError};
use crate::engine::keys::tracking;
use crate::engine::parse::{self, is, operand};
use crate::engine::settle::messages::Interest;
use crate::engine::table::command::{Cx, flag};
use crate::ordered::ColdSort;
use crate::state::State;
use crate::state::keyspace::partition::partition_of;
use crate::state::pubsub::notice::Item;
use crate::state::pubsub::tracking::{Mode, Redirect, Tracker};
use shoal_protocol::resp::Args;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// CLIENT TRACKING <ON | OFF> [REDIRECT client-id] [PREFIX prefix ...] [BCAST] [OPTIN] [OPTOUT] [NOLOOP]
pub fn tracking(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let mut redirect = None;
    let mut prefixes: Vec<Box<[u8]>> = Vec::new();
    let (mut broadcast, mut opt_in, mut opt_out, mut no_loop) = (false, false, false, false);
    let mut at = 3;
    while at < args.len() {
        let word = &args[at];
        if is(word, "redirect") && at + 1 < args.len() {
            if redirect.is_some() {
                return Err(CmdError::new("ERR A client can only redirect to a single other client"));
            }
            redirect = Some(target(cx, parse::int(operand(&args, &mut at)?)?)?);
        } else if is(word, "bcast") {
            broadcast = true;
        } else if is(word, "optin") {
            opt_in = true;
        } else if is(word, "optout") {
            opt_out = true;
        } else if is(word, "noloop") {
            no_loop = true;
        } else if is(word, "prefix") && at + 1 < args.len() {
            prefixes.push(operand(&args, &mut at)?.into());
        } else {
            return Err(error::SYNTAX);
        }
        at += 1;
    }
    if is(&args[2], "off") {
        stop(cx.state, cx.client);
    } else if is(&args[2], "on") {
        let mode = mode(cx.client, broadcast, opt_in, opt_out, &prefixes)?;
        let before = cx.client.tracking.as_ref().map(|tracked| Arc::clone(&tracked.tracker));
        if let Some(Redirect::There(id, outbox)) = &start(cx, redirect, mode, no_loop, prefixes)?.redirect {
            cx.client.conditions.waits.add_arrival(outbox, outbox.tell(Item::Redirects(*id)));
            other_clients::check_target(cx, *id, before);
            return Ok(());
        }
    } else {
        return Err(error::SYNTAX);
    }
    cx.out.ok();
    Ok(())
}

/// The connection `id`, to which invalidations are to be redirected.
fn target(cx: &Cx, id: i64) -> Result<Redirect, CmdError> {
    let id = u64::try_from(id).unwrap_or(0);
    if let Some(client) = cx.state.clients.get(id) {
        return Ok(Redirect::Here(client));
    }
    let node = other_clients::node_of(cx, id).ok_or(error::NO_SUCH_TARGET)?;
    Ok(Redirect::There(id, cx.state.outbox_of(node).ok_or(error::NO_SUCH_TARGET)?))
}

/// The mode for the given options; an error if they contradict each other or the current mode.
fn mode(
    client: &Client,
    broadcast: bool,
    opt_in: bool,
    opt_out: bool,
    prefixes: &[Box<[u8]>],
) -> Result<Mode, CmdError> {
    let now = client.tracking.as_ref().map(|tracked| tracked.tracker.mode);
    if broadcast && crate::command::cluster::sentinel::port::is_used_by(client) {
        return Err(CmdError::new(
            "ERR BCAST is not supported on sentinel-port, which tells nothing of keys",
        ));
    }
    if !broadcast && !prefixes.is_empty() {
        return Err(CmdError::new("ERR PREFIX option requires BCAST mode to be enabled"));
    }
    if now.is_some_and(|now| (now == Mode::Broadcast) != broadcast) {
        return Err(CmdError::new(
            "ERR You can't switch BCAST mode on/off before disabling tracking for this client, and then re-enabling it with a different mode.",
        ));
    }
    if broadcast && (opt_in || opt_out) {
        return Err(CmdError::new("ERR OPTIN and OPTOUT are not compatible with BCAST"));
    }
    if opt_in && opt_out {
        return Err(CmdError::new("ERR You can't specify both OPTIN mode and OPTOUT mode"));
    }
    if (opt_in && now == Some(Mode::OptOut)) || (opt_out && now == Some(Mode::OptIn)) {
        return Err(CmdError::new(
            "ERR You can't switch OPTIN/OPTOUT mode before disabling tracking for this client, and then re-enabling it with a different mode.",
        ));
    }
    Ok(match (broadcast, opt_in, opt_out) {
        (true, ..) => Mode::Broadcast,
        (_, true, _) => Mode::OptIn,
        (.., true) => Mode::OptOut,
        _ => Mode::All,
    })
}

fn start(
    cx: &mut Cx,
    redirect: Option<Redirect>,
    mode: Mode,
    no_loop: bool,
    mut prefixes: Vec<Box<[u8]>>,
) -> Result<Arc<Tracker>, CmdError> {
    let old = cx.client.tracking.as_ref().map_or(&[][..], |tracked| &tracked.tracker.prefixes);
    // The new tracker gets a copy of the old prefixes, and other nodes are told all of them.
    let bytes: usize = old.iter().map(|prefix| prefix.len() + 2 * size_of::<Vec<u8>>()).sum();
    let _memory = cx.keys.grants().for_work(3 * bytes)?;
    check_prefixes(&prefixes, old)?;
    if mode == Mode::Broadcast && prefixes.is_empty() {
        prefixes.push(Box::default());
    }
    prefixes.extend(old.iter().cloned());
    prefixes.cold_sort();
    prefixes.dedup();
    let user = Arc::clone(&cx.client.user);
    let tracker = Tracker::new(Arc::clone(&cx.client.shared), user, redirect, mode, no_loop, prefixes);
    begin(cx.state, cx.client, Arc::clone(&tracker));
    Ok(tracker)
}

/// Makes `tracker` that of a connection.
pub(crate) fn begin(state: &State, client: &mut Client, tracker: Arc<Tracker>) {
    state.tracking.start(&tracker);
    // A gateway that becomes listed invalidates all that was read before.
    let is_unlisted = state.want_listing();
    client.pipeline.ends_batch |= is_unlisted;
    if tracker.mode == Mode::Broadcast || is_unlisted {
        client.note_interest(state, Interest::More);
    }
    client.tracking = Some(tracking::Tracked { tracker, caching: false });
}

/// The position of the first `new` prefix that overlaps with any other.
fn first_overlapping(new: &[Box<[u8]>], old: &[Box<[u8]>]) -> Option<usize> {
    let mut sorted: Vec<(&[u8], usize)> = new.iter().chain(old).map(|prefix| &**prefix).zip(0..).collect();
    sorted.cold_sort();
    // A prefix is now followed by all that begin with it.
    let (mut shortest, mut first) = (*sorted.first()?, new.len());
    for &(prefix, at) in &sorted[1..] {
        if prefix.starts_with(shortest.0) {
            first = first.min(at).min(shortest.1);
        } else {
            shortest = (prefix, at);
        }
    }
    (first < new.len()).then_some(first)
}

fn check_prefixes(new: &[Box<[u8]>], old: &[Box<[u8]>]) -> Result<(), CmdError> {
    let overlap = |a: &[u8], b: &[u8]| a.starts_with(b) || b.starts_with(a);
    let text = |prefix: &[u8]| String::from_utf8_lossy(prefix).into_owned();
    if let Some(at) = first_overlapping(new, old) {
        let prefix = &new[at];
        if let Some(other) = old.iter().find(|other| overlap(prefix, other)) {
            return Err(CmdError::with(format!(
                "ERR Prefix '{}' overlaps with an existing prefix '{}'. Prefixes for a single client must not overlap.",
                text(prefix),
                text(other)
            )));
        }
        if let Some(other) = new[at + 1..].iter().find(|other| overlap(prefix, other)) {
            return Err(CmdError::with(format!(
                "ERR Prefix '{}' overlaps with another provided prefix '{}'. Prefixes for a single client must not overlap.",
                text(prefix),
                text(other)
            )));
        }
    }
    Ok(())
}

/// Stops the tracking of a connection.
pub fn stop(state: &State, client: &mut Client) {
    // The tracker of a near cache outlives the connections that read for it.
    if let Some(tracked) = client.tracking.take().filter(|tracked| tracked.tracker.client().is_some()) {
        state.tracking.stop(&tracked.tracker);
        if tracked.tracker.mode == Mode::Broadcast {
            state.note_interest();
        }
    }
}

/// CLIENT CACHING <YES | NO>
pub(crate) fn caching(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let Some(tracked) = &mut cx.client.tracking else {
        return Err(CmdError::new(
            "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT mode enabled",
        ));
    };
    match (is(&args[2], "yes"), is(&args[2], "no"), tracked.tracker.mode) {
        (true, _, Mode::OptIn) | (_, true, Mode::OptOut) => {}
        (true, ..) => {
            return Err(CmdError::new(
                "ERR CLIENT CACHING YES is only valid when tracking is enabled in OPTIN mode.",
            ));
        }
        (_, true, _) => {
            return Err(CmdError::new(
                "ERR CLIENT CACHING NO is only valid when tracking is enabled in OPTOUT mode.",
            ));
        }
        _ => return Err(error::SYNTAX),
    }
    tracked.caching = true;
    cx.out.ok();
    Ok(())
}

/// CLIENT GETREDIR
pub(crate) fn getredir(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    let redirect = cx.client.tracking.as_ref().map(|tracked| tracked.tracker.redirect.as_ref());
    cx.out.int(redirect.map_or(-1, |to| to.map_or(0, |to| to.id() as i64)));
    Ok(())
}

/// CLIENT TRACKINGINFO
pub(crate) fn trackinginfo(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let mut flags: Vec<&str> = Vec::new();
    match &cx.client.tracking {
        None => flags.push("off"),
        Some(tracked) => {
            flags.push("on");
            match (tracked.tracker.mode, tracked.caching) {
                (Mode::All, _) => {}
                (Mode::Broadcast, _) => flags.push("bcast"),
                (Mode::OptIn, yes) => flags.extend(["optin"].into_iter().chain(yes.then_some("caching-yes"))),
                (Mode::OptOut, no) => flags.extend(["optout"].into_iter().chain(no.then_some("caching-no"))),
            }
            if tracked.tracker.no_loop {
                flags.push("noloop");
            }
            if tracked.tracker.broken.load(Ordering::Relaxed) {
                flags.push("broken_redirect");
            }
        }
    }
    cx.out.map(3);
    cx.out.bulk(b"flags");
    cx.out.set(flags.len());
    flags.iter().for_each(|flag| cx.out.bulk(flag.as_bytes()));
    cx.out.bulk(b"redirect");
    getredir(cx, args)?;
    cx.out.bulk(b"prefixes");
    let prefixes = cx.client.tracking.as_ref().map_or(&[][..], |tracked| &tracked.tracker.prefixes);
    cx.out.array(prefixes.len());
    prefixes.iter().for_each(|prefix| cx.out.bulk(prefix));
    Ok(())
}

/// Tracks the keys of a request before it is forwarded to another node. The caller must not hold a partition.
pub(crate) fn remember_elsewhere(state: &State, tracker: &Arc<Tracker>, request: Args) {
    let Ok(row) = crate::engine::table::find(request) else { return };
    // A script may read any of its keys.
    if row.command.flags.any(flag::READONLY | flag::SCRIPT) {
        for spec in row.command.keys {
            spec.visit(request, &mut |at| {
                let mut partition = state.keyspace.enter(partition_of(&request[at]));
                state.tracking.remember(&mut partition, &request[at], tracker.reader());
            });
        }
    }
}
