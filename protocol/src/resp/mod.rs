//! RESP2 and RESP3. [`RequestParser`] and [`Args`] read requests, [`Output`] writes replies, and [`Reply`]
//! and [`frame_len`] read replies.
//!
//! All functions work on byte slices owned by the caller. Sockets, clocks, configuration and the meaning of
//! commands are not known here. Invariant: no input, complete or truncated, causes a panic, unbounded
//! recursion, or an allocation based on an announced length alone.

mod args;
mod double;
mod number;
mod parse;
mod read;
pub mod replication;
mod short;
mod words;
mod write;

pub use args::{Args, ArgsIter, OwnedArgs, Span};
pub use double::{format_double, format_human_double};
pub use number::{parse_i64, parse_u64};
pub use parse::{Limits, ParseError, Parsed, RequestParser, plain};
pub use read::{FrameScanner, Reply, ReplyError, frame_len};
pub use words::words;
pub use write::{Chunks, Deferred, Mark, Output, Proto, Shareable, reserve_with};
