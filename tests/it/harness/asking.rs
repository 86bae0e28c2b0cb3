//! Sends one request, written as a line, and returns its reply.

use shoal_testkit::resp::Client;
use shoal_testkit::{Server, Value};

use crate::harness::disk::says;

/// The reply to a request, which must be no error.
#[track_caller]
pub fn ask(client: &mut Client, line: &str) -> Value {
    let reply = client.line(line).unwrap_or_else(|error| panic!("{line:.200}: {error}"));
    assert!(!reply.is_error(), "{line}: {reply}");
    reply
}

/// The notation of the reply that a new connection gets. It may be an error.
pub fn ask_node(node: &Server, line: &str) -> String {
    says(&mut node.connect(), line)
}
