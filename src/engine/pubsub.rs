//! What subscriptions change about running a request: which commands are allowed.

use super::error::CmdError;
use super::table::command::Command;
use super::table::facts::Fact;
pub(crate) use crate::state::pubsub::notice::Message;

/// Whether a command is allowed on a RESP2 connection with subscriptions, where other replies could not be
/// distinguished from messages.
pub(crate) fn allowed_while_subscribed(command: &Command) -> bool {
    command.is(Fact::Subscribes) || command.is(Fact::WhileSubscribed)
}

/// The error for any other command.
pub(crate) fn not_while_subscribed(command: &Command) -> CmdError {
    CmdError::with(format!(
        "ERR Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context",
        command.name
    ))
}

/// Whether a command replies with messages, which are sent even if the client has disabled replies.
pub(crate) fn answers_by_messages(command: &Command) -> bool {
    command.is(Fact::Subscribes)
}
