//! Lists the replies to memcached requests that are not confirmed yet: see `engine/unconfirmed.rs`.

use super::{Progress, item};
use crate::engine::call::{Flow, RequestContext};
use crate::engine::footprint::Footprint;
use crate::engine::route::{Form, Part, Target};
use crate::engine::unconfirmed::Before;
use crate::state::State;
use shoal_protocol::memcache::binary::{self, Frame};
use shoal_protocol::memcache::{KeyScratch, Request, RequestParser};

/// Has `run` run or continue a request of the text protocol on this node, and lists its reply if necessary.
pub(super) fn text(
    context: &mut RequestContext,
    request: &Request,
    raw: &[u8],
    progress: &mut Progress,
    run: impl FnOnce(&mut RequestContext, &mut Progress) -> Flow,
) -> Flow {
    let (before, skipped) = (Before::new(context), progress.answered());
    let flow = run(context, progress);
    let is_partial = flow != Flow::Next;
    if !before.has_run_here(context) {
        before.end(context);
    } else if super::writes(request) {
        before.changed(context, request.noreply(), is_partial, |all| footprints(request, all));
    } else if !before.is_doubtful(context, false) {
        before.end(context);
    } else {
        before.read(context, Form::Memcached, is_partial, |out| match *request {
            Request::Get { keys, with_cas } if skipped > 0 || is_partial => {
                out.extend_from_slice(if with_cas { b"gets" } else { b"get" });
                let end = if is_partial { progress.answered() } else { usize::MAX };
                for key in keys.take(end).skip(skipped) {
                    out.push(b' ');
                    out.extend_from_slice(key);
                }
                out.extend_from_slice(b"\r\n");
            }
            _ => out.extend_from_slice(raw),
        });
    }
    flow
}

/// Like [`text`], for the binary protocol.
pub(super) fn binary(
    context: &mut RequestContext,
    frame: &Frame,
    raw: &[u8],
    run: impl FnOnce(&mut RequestContext) -> Flow,
) -> Flow {
    let before = Before::new(context);
    let flow = run(context);
    if !before.has_run_here(context) {
        before.end(context);
    } else if super::binary::writes(&frame.request) {
        before.changed(context, false, false, |all| all.push(binary_footprint(frame)));
    } else if before.is_doubtful(context, false) {
        before.read(context, Form::Memcached, false, |out| out.extend_from_slice(raw));
    } else {
        before.end(context);
    }
    flow
}

fn footprints(request: &Request, all: &mut Vec<Footprint>) {
    match *request {
        Request::Get { keys, .. } | Request::Gat { keys, .. } => all.extend(keys.map(Footprint::of_key)),
        _ => all.push(request.key(&mut KeyScratch::default()).map_or(Footprint::All, Footprint::of_key)),
    }
}

fn binary_footprint(frame: &Frame) -> Footprint {
    frame.request.key().map_or(Footprint::All, Footprint::of_key)
}

/// Appends the footprints of the request of either protocol that is in `raw`.
pub(crate) fn footprints_of_bytes(state: &State, raw: &[u8], all: &mut Vec<Footprint>) {
    let limits = item::configured_limits(state);
    if raw.first() == Some(&binary::MAGIC) {
        let parsed = binary::RequestParser::new().parse(raw, &limits).ok().flatten();
        all.push(parsed.map_or(Footprint::All, |(frame, _)| binary_footprint(&frame)));
    } else if let Ok(Some((request, _))) = RequestParser::new().parse(raw, &limits) {
        footprints(&request, all);
    } else {
        all.push(Footprint::All);
    }
}

/// The part that has the nodes which serve its keys answer the read in `raw`.
pub(crate) fn read_again(state: &State, raw: &[u8]) -> Option<Part> {
    let mut keys = Vec::new();
    footprints_of_bytes(state, raw, &mut keys);
    let Footprint::Key(partition, _) = *keys.first()? else { return None };
    let places = if keys.len() > 1 { (0..keys.len()).collect() } else { Vec::new() };
    Some(Part { places, ..super::forward::part(Target::Partition(partition), raw, true) })
}
