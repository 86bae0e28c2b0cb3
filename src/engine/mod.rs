//! The path of a request to its command and back.
//!
//! Every request goes through [`call`]: it finds the command's row, checks whether the request may run
//! ([`permission`]), locks the partitions, runs the function and records the call ([`record`]). Requests for
//! keys of other nodes are forwarded ([`route`]) or run as distributed transactions ([`distributed`]). Replicas
//! apply changes with [`replay`].
//!
//! The commands themselves are in `command/`. They work with [`command::Cx`], [`keys`], [`parse`] and [`error`].

pub mod blocking;
pub mod call;
pub mod client;
pub mod client_filter;
pub mod clock;
pub mod command;
pub mod distributed;
pub mod encoding;
pub mod error;
pub(crate) mod footprint;
pub(crate) mod hot_keys;
pub(crate) mod inspect;
pub mod keys;
pub(crate) mod memcache;
pub(crate) mod merge;
pub mod min_replicas;
pub mod multi;
pub(crate) mod needs;
pub(crate) mod other_clients;
pub mod parse;
pub mod permission;
pub mod pubsub;
pub mod record;
pub mod rename;
pub mod replay;
pub mod reply;
pub(crate) mod report;
pub mod route;
pub(crate) mod saving;
pub mod scan;
pub mod script_run;
pub mod spec;
pub mod table;
pub(crate) mod tagged;
pub mod tracking;
pub(crate) mod unconfirmed;
pub(crate) mod upstream;
pub(crate) mod warm;
pub(crate) mod waves;

#[doc(hidden)]
pub mod excerpt {
    pub use super::call::run;
}

// Released paths.
#[doc(hidden)]
pub use crate::command::server::shared_settings as settings;
#[doc(hidden)]
pub use crate::replication::follower as follow;
#[doc(hidden)]
pub use crate::routing::dedup as recall;
#[doc(hidden)]
pub use route as forward;
