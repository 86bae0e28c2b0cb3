//! What has become of a forwarded request, apart from its reply.
//!
//! A script can reply with any bytes, so routing takes no orders from a reply. What routing has found out itself is a
//! [`Failure`], which is kept beside the reply. What another node has done is in its report (`engine/record/report.rs`).

use crate::command::script::NO_SCRIPT;
use crate::engine::record::report::Report;

/// Why a request has got an error of routing in place of the reply of its command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Failure {
    /// It may or may not have run.
    Unknown,
    /// It has not run, as no node served its keys in time.
    Unserved,
}

/// What a node has done with a request that calls a script by its digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ScriptCall {
    /// The answer is final.
    Answered,
    /// Nothing has run, and the request can be sent again with the source.
    Missing,
}

impl ScriptCall {
    /// Decodes the `answer` to such a request, which has come with this `report`.
    ///
    /// The link has no mark for a missing script, and a script can return the same error. But the report lists each command
    /// that a script has run. If it lists none, a second run does no harm.
    pub(super) fn of(answer: &[u8], report: &Report) -> ScriptCall {
        // A request that has become a distributed transaction has no report, and has fetched its script before.
        let has_run = || report.is_counted || report.has_scripted_commands();
        if may_lack_script(answer) && !has_run() { ScriptCall::Missing } else { ScriptCall::Answered }
    }
}

/// Whether [`ScriptCall::of`] has to look at `answer`. All other answers of a node go to the client as they are.
#[inline]
pub(super) fn may_lack_script(answer: &[u8]) -> bool {
    answer.strip_prefix(b"-").is_some_and(|text| text.starts_with(NO_SCRIPT.text()))
}
