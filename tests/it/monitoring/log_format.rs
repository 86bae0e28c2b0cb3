//! `log-format` and `log-timestamp-format`.

use std::fs;
use std::process::Command;

use serde_json::Value;
use shoal_testkit::server::Place;
use shoal_testkit::{Server, TempDir};

use crate::harness::{self, BINARY};

/// Tries to end the message, to add a field, and to begin a line.
const TEXT: &str = "a\" level=debug \",\"pid\":1}\n{\r\t\u{1b}[2J\u{85}\u{2028}\u{202e} é\\";

/// Has the node log `text` in these formats, and returns the line.
fn logged(node: &Server, format: &str, timestamp: &str, text: &str) -> String {
    let mut client = node.connect();
    let set = client.call(&["CONFIG", "SET", "log-format", format, "log-timestamp-format", timestamp]);
    assert_eq!(set.expect("a reply").to_string(), "+OK");
    assert!(!client.call(&["DEBUG", "LOG", text]).expect("a reply").is_error());
    let log = fs::read_to_string(node.dir().join("log")).expect("a log");
    log.lines().rfind(|line| line.contains("DEBUG LOG")).expect("a line").into()
}

/// The value of a field in quotes.
fn quoted<'l>(line: &'l str, before: &str) -> &'l str {
    line.split_once(before).and_then(|(_, rest)| rest.split('"').next()).expect("a field")
}

#[test]
fn text_stays_in_its_field() {
    let node = harness::node(&["--log-format", "json"]);
    let line = logged(&node, "json", "legacy", TEXT);
    assert!(
        line.chars().all(|character| character == 'é' || character.is_ascii() && !character.is_control())
    );
    let fields: Value = serde_json::from_str(&line).expect("JSON");
    assert_eq!(fields["message"], format!("DEBUG LOG: {TEXT}"));
    assert_eq!((&fields["pid"], &fields["level"]), (&node.pid().into(), &"warning".into()));

    let cut: Value =
        serde_json::from_str(&logged(&node, "json", "legacy", &"\"".repeat(20_000))).expect("JSON");
    assert!(cut["message"].as_str().is_some_and(|text| text.ends_with("\"...") && text.len() < 17_000));
    for line in fs::read_to_string(node.dir().join("log")).expect("a log").lines() {
        assert!(
            serde_json::from_str::<Value>(line).is_ok_and(|fields| fields["role"] == "primary"),
            "{line}"
        );
    }

    let line = logged(&node, "logfmt", "legacy", TEXT);
    let expected = r#"message="DEBUG LOG: a' level=debug ','pid':1} { \t\u001b[2J\u0085\u2028\u202e é\\""#;
    assert!(line.ends_with(expected), "{line}");
    assert!(logged(&node, "legacy", "legacy", "a\n\"b").ends_with("Z  WARN DEBUG LOG: a\\n\"b"));
}

#[test]
fn lines_are_those_of_valkey() {
    if Command::new("valkey-server").arg("--version").output().is_err() {
        return shoal_testkit::missing("valkey-server");
    }
    let dir = TempDir::new().expect("a directory");
    let start = |program: &str, more: &[&str]| {
        let place = Place::new(dir.to_path_buf()).expect("free ports");
        let mut command = Command::new(program);
        command.args(["--bind", "127.0.0.1", "--port", &place.addr.port().to_string(), "--save", ""]);
        command.args(["--enable-debug-command", "yes"]).args(more).env("TZ", "<+0530>-5:30");
        Server::other(command, Some(place.addr), None).expect("it starts")
    };
    let cluster_port = shoal_testkit::server::free_port().expect("a free port").to_string();
    let ours = start(BINARY, &["--memcached-port", "0", "--cluster-port", &cluster_port, "--workers", "1"]);
    let theirs = start("valkey-server", &[]);
    for (format, field) in [("json", "\"timestamp\":\""), ("logfmt", "timestamp=\"")] {
        for timestamp in ["legacy", "iso8601", "milliseconds"] {
            let shape = |server: &Server| {
                let line = logged(server, format, timestamp, "a \"b\"\nc=d");
                let time = quoted(&line, field);
                let (moment, zone) = time.split_once('+').unwrap_or((time, ""));
                let moment = moment.replace(char::is_numeric, "0").replace(char::is_lowercase, "a");
                let moment = moment.replace(|letter: char| letter.is_uppercase() && letter != 'T', "A");
                line.replace(time, &format!("{moment}+{zone}")).replacen(&server.pid().to_string(), "PID", 1)
            };
            assert_eq!(shape(&ours), shape(&theirs));
        }
    }
}
