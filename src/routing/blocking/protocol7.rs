//! Attempts at a node of link protocol 7. `server/peer/protocol7.rs` has the other direction.
//!
//! Such a node would block the request, so an UNBLOCK frame follows it at once. The node also keeps no guests, so it is polled.

use crate::cluster::link::{CallError, Reply, Sender};
use crate::engine::error;
use crate::engine::run::blocking::vain::{Vain, read_request};
use crate::state::clients::Unblock;
use crate::transport::data::kind;
use shoal_protocol::resp::Args;

/// First byte of an answer to [`kind::BLOCKING`]: the reply follows.
pub(crate) const ANSWERED: u8 = 0;
/// First byte of an answer to [`kind::BLOCKING`] if the node has stopped waiting: the request for later attempts follows.
pub(crate) const SENT_ON: u8 = 1;

/// Sends an attempt of about `size` bytes, which `write` appends with its header.
#[cold]
pub(in crate::routing) fn send(
    sender: &Sender,
    size: usize,
    write: &dyn Fn(&mut Vec<u8>),
) -> Result<Reply, CallError> {
    let token = fastrand::u64(1..).to_le_bytes();
    let reply = sender.try_request_with(kind::BLOCKING, size, |out| {
        out.extend_from_slice(&token);
        write(out);
    })?;
    // A link that accepts nothing is about to end, and so is the request.
    let _ = sender.try_send(kind::UNBLOCK, &[&token[..], &[Unblock::Error as u8]].concat());
    Ok(reply)
}

/// Converts the `answer` to an attempt from protocol 7 to the present form. Other answers pass unchanged.
pub(super) fn translate(args: Args, answer: Vec<u8>) -> Vec<u8> {
    match answer.split_first() {
        Some((&ANSWERED, [b'-', text @ ..])) if text.starts_with(error::UNBLOCKED.text()) => {
            Vain::answer(args, None)
        }
        Some((&ANSWERED, reply)) => reply.to_vec(),
        Some((&SENT_ON, pinned)) => {
            Vain::answer(read_request(pinned).as_ref().map_or(args, |request| request.as_args()), None)
        }
        _ => answer,
    }
}
