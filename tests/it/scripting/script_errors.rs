//! A script may reply with the errors that Shoal itself uses. They reach its client, and have no other effect.

use shoal_testkit::resp::Client;

use crate::harness::cluster::{Cluster, key_at};
use crate::harness::text;

/// Increments all its keys, and returns its argument as an error.
const COUNT_AND_FAIL: &str =
    "for _, key in ipairs(KEYS) do redis.call('incr', key) end return redis.error_reply(ARGV[1])";

fn says(client: &mut Client, words: &[&str]) -> String {
    text(&client.call(words).expect("a reply"))
}

/// Calls the script by its `digest` with `keys`, and expects it to return `error`.
fn fail_with(client: &mut Client, digest: &str, keys: &[&str], error: &str) {
    let count = keys.len().to_string();
    let words = [&["EVALSHA", digest, &count][..], keys, &[error]].concat();
    let reply = client.call(&words).expect("a reply");
    assert!(reply.is_error() && text(&reply).starts_with(error), "{reply}");
}

/// Routing must not take the reply for that of a node which lacks the script, and send the request again with the source.
#[test]
fn a_script_that_writes_and_returns_noscript_runs_once() {
    let cluster = Cluster::start(2);
    let mut client = cluster.nodes[0].connect();
    let digest = says(&mut client, &["SCRIPT", "LOAD", COUNT_AND_FAIL]);
    for (error, name) in
        [("NOSCRIPT of mine", "own"), ("NOSCRIPT No matching script. Please use EVAL.", "same")]
    {
        let [near, far] = [0, 1].map(|at| key_at(&cluster.nodes[at], name));
        fail_with(&mut client, &digest, &[&far], error);
        assert_eq!(says(&mut client, &["GET", &far]), "1", "{error}");
        fail_with(&mut client, &digest, &[&near, &far], error);
        assert_eq!(says(&mut client, &["GET", &near]), "1", "{error}");
        assert_eq!(says(&mut client, &["GET", &far]), "2", "{error}");
    }
}

#[test]
fn a_script_that_the_node_of_its_key_lacks_is_sent_there_and_runs_once() {
    let cluster = Cluster::start(2);
    let mut client = cluster.nodes[0].connect();
    let [near, far] = [0, 1].map(|at| key_at(&cluster.nodes[at], "key"));
    // Only the node that runs an EVAL learns its script.
    assert!(says(&mut client, &["EVAL", COUNT_AND_FAIL, "1", &near, "FIRST run"]).starts_with("FIRST run"));
    let digest = says(&mut client, &["EVAL", "return redis.sha1hex(ARGV[1])", "0", COUNT_AND_FAIL]);
    fail_with(&mut client, &digest, &[&far], "NOSCRIPT No matching script. Please use EVAL.");
    assert_eq!(says(&mut client, &["GET", &far]), "1");
}

/// Routing must not take the reply for its own error, close the connection, or count an undecided transaction.
#[test]
fn a_script_that_returns_unknown_keeps_its_connection() {
    let cluster = Cluster::start_with(2, &["--unknown-outcome", "close"]);
    let mut client = cluster.nodes[0].connect();
    let digest = says(&mut client, &["SCRIPT", "LOAD", COUNT_AND_FAIL]);
    let [near, far] = [0, 1].map(|at| key_at(&cluster.nodes[at], "job"));
    fail_with(&mut client, &digest, &[&far], "UNKNOWN job");
    fail_with(&mut client, &digest, &[&near, &far], "UNKNOWN job");
    assert_eq!(says(&mut client, &["GET", &far]), "2");
    let info = says(&mut client, &["INFO", "everything"]);
    assert!(info.contains("undecided=0"), "{info}");
}
