//! Lists the replies to memcached requests that are not confirmed yet: see `engine/settle/unconfirmed.rs`.

use super::Progress;
use crate::engine::context::{Flow, RequestContext};
use crate::engine::place::forwarded::Form;
use crate::engine::settle::unconfirmed::Before;
use shoal_protocol::memcache::Request;
use shoal_protocol::memcache::binary::Frame;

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
        before.changed(context, request.noreply(), is_partial);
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
        before.changed(context, false, false);
    } else if before.is_doubtful(context, false) {
        before.read(context, Form::Memcached, false, |out| out.extend_from_slice(raw));
    } else {
        before.end(context);
    }
    flow
}
