//! The path of a request to its command and back.
//!
//! Every request goes through [`call`]: it finds the command's row, checks whether the request may run
//! ([`permission`]), locks the partitions, runs the function and records the call ([`record`]). Requests for
//! keys of other nodes are forwarded ([`forward`]) or run as distributed transactions ([`distributed`]). Replicas
//! apply changes with [`follow`] and [`replay`].
//!
//! The commands themselves, and the modules they use, are in the parent directory.

pub mod blocking;
pub mod call;
pub mod client;
pub mod clock;
pub mod distributed;
pub mod follow;
pub(crate) mod footprint;
pub mod forward;
pub(crate) mod merge;
pub(crate) mod needs;
pub mod permission;
pub mod recall;
pub mod record;
pub mod rename;
pub mod replay;
pub(crate) mod report;
pub mod script_run;
pub mod settings;
pub(crate) mod unconfirmed;
pub(crate) mod waves;

#[doc(hidden)]
pub mod excerpt {
    pub use super::call::run;
}
