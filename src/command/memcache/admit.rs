//! Admits the requests of both protocols, and words their refusals. `engine/admit/item.rs` decides for both.

use super::{admin, binary, disabled, permission, say, writes};
use crate::config::features::Features;
use crate::engine::admit::item::{Demands, Obstacle, obstacle};
use crate::engine::admit::{cut_off, loading, stale};
use crate::engine::context::{Flow, RequestContext};
use crate::engine::error;
use shoal_protocol::memcache::binary::{Frame, Request as BinaryRequest, Status, write};
use shoal_protocol::memcache::{Fault, KeyScratch, Request};

/// The answer to a write while a source is followed (REPLICAOF).
const READ_ONLY: &[u8] = b"SERVER_ERROR read only while importing\r\n";

/// Refuses or holds a request of the text protocol; `None` if it may run.
#[inline(never)]
pub(super) fn text(context: &mut RequestContext, features: Features, request: &Request) -> Option<Flow> {
    // Health checks ask for the version.
    if matches!(request, Request::Version) && cut_off::let_go(context.state, context.client) {
        context.out.raw(&[b"SERVER_ERROR ", cut_off::ERROR.text(), b"\r\n"].concat());
        return Some(Flow::Next);
    }
    if matches!(request, Request::Version) && loading::fails_health_checks(context.state) {
        say(context.out, request.noreply(), Fault::Loading.line());
        return Some(Flow::Next);
    }
    if features.any(Features::ACL) && context.client.needs_login() {
        admin::authenticate(context, request);
        return Some(Flow::Next);
    }
    let is_forbidden = features.any(Features::ACL) && !permission::admits(context, request)
        || disabled::text(context, request);
    let (sees_scripts, mut scratch) =
        (!matches!(request, Request::Ignored | Request::Quit), KeyScratch::default());
    let needs_data =
        sees_scripts && !matches!(request, Request::Version | Request::Stats(_) | Request::MetaNoop);
    let demands =
        Demands { sees_scripts, needs_data, writes: writes(request), key: request.key(&mut scratch) };
    let is_flush = matches!(request, Request::FlushAll { .. });
    let line = if is_forbidden {
        Fault::Forbidden.line()
    } else {
        match obstacle(context, features, &demands)? {
            Obstacle::SlowScript => Fault::Busy.line(),
            Obstacle::Loading => Fault::Loading.line(),
            Obstacle::Unsaved => Fault::Unsaved.line(),
            // That `flush_all` is disabled is the more lasting reason.
            Obstacle::ReadOnly | Obstacle::FewCopies if is_flush && admin::keeps_items(context.state) => {
                return None;
            }
            Obstacle::ReadOnly => READ_ONLY,
            Obstacle::Stale => &[b"SERVER_ERROR ", stale::ERROR.text(), b"\r\n"].concat(),
            Obstacle::FewCopies => Fault::FewCopies.line(),
            Obstacle::Hold(flow) => return Some(flow),
        }
    };
    say(context.out, request.noreply(), line);
    Some(Flow::Next)
}

/// [`text`] for the binary protocol.
#[inline(never)]
pub(super) fn binary(context: &mut RequestContext, features: Features, frame: &Frame) -> Option<Flow> {
    if matches!(frame.request, BinaryRequest::Version) && cut_off::let_go(context.state, context.client) {
        write::failure(context.out, frame.tag, &String::from_utf8_lossy(cut_off::ERROR.text()));
        return Some(Flow::Next);
    }
    if matches!(frame.request, BinaryRequest::Version) && loading::fails_health_checks(context.state) {
        binary::decline(context, frame, Status::Loading);
        return Some(Flow::Next);
    }
    let (request, needs_data) = (&frame.request, !binary::is_free(&frame.request));
    let demands =
        Demands { sees_scripts: needs_data, needs_data, writes: binary::writes(request), key: request.key() };
    let is_flush = matches!(request, BinaryRequest::FlushAll { .. });
    let is_limited = features.any(Features::ACL);
    if is_limited && needs_data && context.client.needs_login() {
        binary::refuse(context, frame, Status::AuthFailure);
    } else if (is_limited && !permission::admits_binary(context, request))
        || disabled::binary(context, request)
    {
        binary::decline(context, frame, Status::AuthFailure);
    } else {
        match obstacle(context, features, &demands)? {
            Obstacle::SlowScript => binary::refuse(context, frame, Status::Busy),
            Obstacle::Loading => binary::decline(context, frame, Status::Loading),
            Obstacle::Unsaved => binary::decline(context, frame, Status::Unsaved),
            Obstacle::ReadOnly | Obstacle::FewCopies if is_flush && admin::keeps_items(context.state) => {
                return None;
            }
            Obstacle::ReadOnly => {
                // This status does not tell that it is an error.
                context.state.count_error(context.stats, error::READ_ONLY.text());
                binary::decline(context, frame, Status::NotStored);
            }
            Obstacle::Stale if request.key().is_none() => return None,
            Obstacle::Stale => {
                write::failure(context.out, frame.tag, &String::from_utf8_lossy(stale::ERROR.text()))
            }
            Obstacle::FewCopies => binary::decline(context, frame, Status::FewCopies),
            Obstacle::Hold(flow) => return Some(flow),
        }
    }
    Some(Flow::Next)
}
