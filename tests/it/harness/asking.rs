//! Sends one request, written as a line, and returns its reply. Only [`ask`] fails if that is an error.

use shoal_testkit::resp::Client;
use shoal_testkit::{Server, Value};

use super::text;

/// The reply to a request, which must be no error.
#[track_caller]
pub fn ask(client: &mut Client, line: &str) -> Value {
    let reply = reply_to(client, line);
    assert!(!reply.is_error(), "{line}: {reply}");
    reply
}

/// The reply to a request, whatever it is.
#[track_caller]
pub fn reply_to(client: &mut Client, line: &str) -> Value {
    match client.line(line) {
        Ok(reply) => reply,
        Err(error) => panic!("{line:.200}: {error}"),
    }
}

/// The reply as transcripts show it.
#[track_caller]
pub fn says(client: &mut Client, line: &str) -> String {
    reply_to(client, line).to_string()
}

/// The text of the reply; empty if it has none.
#[track_caller]
pub fn reply_text(client: &mut Client, line: &str) -> String {
    text(&reply_to(client, line))
}

/// [`says`] on a new connection.
#[track_caller]
pub fn ask_node(node: &Server, line: &str) -> String {
    says(&mut node.connect(), line)
}

/// [`reply_text`] on a new connection.
#[track_caller]
pub fn node_text(node: &Server, line: &str) -> String {
    reply_text(&mut node.connect(), line)
}

/// How often the client's node has counted `command`.
#[track_caller]
pub fn calls(client: &mut Client, command: &str) -> usize {
    let stats = reply_text(client, "INFO commandstats");
    let rest = stats.split_once(&format!("cmdstat_{command}:calls="));
    rest.map_or(0, |(_, rest)| rest.split(',').next().and_then(|calls| calls.parse().ok()).expect("a count"))
}
