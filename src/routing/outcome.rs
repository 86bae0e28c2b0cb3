//! What has become of a forwarded request, apart from its reply.
//!
//! A script can reply with any bytes, so routing never acts on the text of a reply. Its own errors are kept beside the reply,
//! as a [`Failure`]. A node that has not run a request answers with a [`Refusal`](crate::transport::data::Refusal) instead of a
//! reply. The exception is the attempts of blocking commands (`blocking.rs`), as no client can choose the type of their
//! replies.

/// Why a request gets a routing error instead of the reply of its command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Failure {
    /// It may or may not have run.
    Unknown,
    /// It has not run, as no node served its keys in time.
    Unserved,
}
