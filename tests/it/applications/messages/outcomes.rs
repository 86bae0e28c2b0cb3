//! A script's error is only text, also if it reads like a redirection or an outage. `scripting/script_errors.rs` has plain EVALSHA with
//! NOSCRIPT and UNKNOWN.

use super::{Site, after, exchange, hear, on_redis_and_three_nodes};
use crate::harness::asking::ask;
use crate::harness::text;

const ERRORS: [&str; 9] = [
    "MOVED 1 elsewhere",
    "ASK 1 elsewhere",
    "CLUSTERDOWN The cluster is down",
    "TRYAGAIN later",
    "LOADING the truck",
    "BUSY with a job",
    "READONLY document",
    "NOSCRIPT No matching script. Please use EVAL.",
    "UNKNOWN job",
];
const WORK: &str =
    "for _, key in ipairs(KEYS) do redis.call('incr', key) end redis.call('publish', 'news', ARGV[1])";

#[test]
fn the_text_of_an_error_decides_nothing() {
    on_redis_and_three_nodes(&["--unknown-outcome", "close"], &[scripts_run_once_and_keep_their_connection]);
}

fn scripts_run_once_and_keep_their_connection(site: &Site) {
    let mut subscriber = after(site.nodes[2], &["SUBSCRIBE news"]);
    let mut client = site.nodes[0].connect();
    let returns = format!("{WORK} return redis.error_reply(ARGV[1])");
    let library =
        format!("#!lua name=errors\\nredis.register_function('fail', function(KEYS, ARGV) {returns} end)");
    ask(&mut client, &format!("FUNCTION LOAD \"{library}\""));
    let raises = text(&ask(&mut client, &format!("SCRIPT LOAD \"{WORK} error({{err = ARGV[1]}})\"")));
    for call in [format!("EVAL \"{returns}\""), format!("EVALSHA {raises}"), "FCALL fail".into()] {
        for keys in site.key_sets() {
            let names = keys.join(" ");
            for error in ERRORS {
                let line = format!("{call} {} {names} '{error}'", keys.len());
                let lines =
                    [&line, "MULTI", &line, "EXEC", &format!("MGET {names}"), &format!("DEL {names}")];
                let replies = exchange(&mut client, &lines);
                assert_eq!(replies[3].items().len(), 1, "{line}: {}", replies[3]);
                for reply in [&replies[0], &replies[3].items()[0]] {
                    assert!(reply.is_error() && text(reply).starts_with(error), "{line}: {reply}");
                }
                assert_eq!(
                    Vec::from_iter(replies[4].items().iter().map(text)),
                    vec!["2"; keys.len()],
                    "{line}"
                );
                assert_eq!(hear(&mut subscriber, 2), [error; 2], "{line}");
            }
        }
    }
}
