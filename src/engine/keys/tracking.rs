//! Client-side caching: which of the keys that a connection reads are tracked.

use crate::engine::table::command::{Command, flag};
use crate::state::pubsub::tracking::{Mode, Tracker};
use shoal_protocol::resp::Args;
use std::sync::Arc;

/// The tracking state of a connection, including the effect of CLIENT CACHING on the next command.
pub struct Tracked {
    /// The tracking mode and options.
    pub(crate) tracker: Arc<Tracker>,
    /// Whether CLIENT CACHING preceded this command or transaction.
    pub(crate) caching: bool,
}

impl Tracked {
    /// The state in which the next command's keys are tracked.
    pub(crate) fn wanted(tracker: Arc<Tracker>) -> Tracked {
        Tracked { caching: tracker.mode == Mode::OptIn, tracker }
    }

    /// Whether to track the keys that are read now.
    pub(crate) fn is_wanted(&self) -> bool {
        match self.tracker.mode {
            Mode::All => true,
            Mode::OptIn => self.caching,
            Mode::OptOut => !self.caching,
            Mode::Broadcast => false,
        }
    }
}

/// Tracks the keys that a command has just read. For a script, its commands do this, so that only keys
/// actually read are tracked. The caller must still hold the partitions.
pub(crate) fn remember(
    keys: &mut crate::engine::keys::Keys,
    tracked: &Tracked,
    command: &Command,
    args: Args,
) {
    if tracked.is_wanted() && command.flags.has(flag::READONLY) && !command.flags.has(flag::SCRIPT) {
        for spec in command.keys {
            spec.visit(args, &mut |at| keys.remember(&args[at], tracked.tracker.reader()));
        }
    }
}
