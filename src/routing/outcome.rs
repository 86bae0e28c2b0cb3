//! What has become of a forwarded request, apart from its reply.
//!
//! A script can reply with any bytes, so routing never acts on the text of a reply. Its own errors are kept beside the reply,
//! as a [`Failure`]. A node that has not run a request answers with a [`Refusal`](crate::transport::data::Refusal) instead of a
//! reply. The exception is the attempts of blocking commands (`blocking.rs`), as no client can choose the type of their
//! replies.

use crate::command::script::NO_SCRIPT;
use crate::engine::record::report::Report;
use crate::state::State;

/// Why a request gets a routing error instead of the reply of its command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Failure {
    /// It may or may not have run.
    Unknown,
    /// It has not run, as no node served its keys in time.
    Unserved,
}

/// Whether `answer`, with its `report`, means that a node of version 0.2.0 lacks the script that was called.
///
/// Such a node answers NOSCRIPT, which a script can return as well. But its report lists each command that a script has run. If
/// it lists none, a second run does no harm.
pub(super) fn old_node_lacks_script(state: &State, answer: &[u8], report: &Report) -> bool {
    // A request that has become a distributed transaction has no report, and has fetched its script before.
    let has_run = || report.is_counted || report.has_scripted_commands();
    may_lack_script(answer) && state.cluster.may_have_old_nodes() && !has_run()
}

/// Whether [`old_node_lacks_script`] has to look at `answer`. All other answers of a node go to the client as they are.
#[inline]
pub(super) fn may_lack_script(answer: &[u8]) -> bool {
    answer.strip_prefix(b"-").is_some_and(|text| text.starts_with(NO_SCRIPT.text()))
}
