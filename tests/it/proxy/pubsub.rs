//! Messages pass through the servers.

use shoal_testkit::Server;
use shoal_testkit::resp::Client;

use super::{ask, assert_has, assert_same_replies, key_at, pipeline, proxy, servers, upstream};
use crate::harness::{eventually, text};

/// The text of a subscriber's next message.
pub(super) fn next_message(subscriber: &mut Client) -> String {
    text(subscriber.recv().expect("a message").items().last().expect("it has a text"))
}

/// Waits until the `subscriber` of `news` listens at a `server`.
pub(super) fn await_news(subscriber: &mut Client, server: &Server) {
    eventually("it subscribes", || ask(&mut server.connect(), "PUBSUB NUMSUB news").ends_with(":1]"));
    ask(&mut server.connect(), "PUBLISH news again");
    assert_eq!(next_message(subscriber), "again");
}

/// Checks that each message arrives once, wherever it is published.
pub(super) fn assert_messages_pass(node: &Server, primaries: &[Server]) {
    let (mut subscriber, mut client) = (node.connect(), node.connect());
    pipeline(&mut subscriber, "SUBSCRIBE news;PSUBSCRIBE __keyevent@0__:lp*;SSUBSCRIBE shard");
    for server in primaries {
        let key = key_at(node, server);
        ask(&mut server.connect(), "CONFIG SET notify-keyspace-events El");
        for (lines, message) in [
            // Celery stores its results so.
            (format!("MULTI;SETEX {key} 60 v;PUBLISH news queued;EXEC"), "queued"),
            (format!("EVAL \"redis.call('PUBLISH','news','scripted')\" 1 {key}"), "scripted"),
            (format!("DEL {key};LPUSH {key} v"), &key),
            ("SPUBLISH shard sharded".into(), "sharded"),
        ] {
            pipeline(&mut client, &lines);
            assert_eq!(next_message(&mut subscriber), message);
        }
    }
    let counts =
        pipeline(&mut client, "PUBLISH news last;PUBSUB NUMSUB news;PUBSUB NUMPAT;PUBSUB SHARDCHANNELS");
    assert_eq!(
        Vec::from_iter(counts.iter().map(ToString::to_string)),
        [":1", r#"["news" :1]"#, ":1", r#"["shard"]"#]
    );
    assert_eq!(next_message(&mut subscriber), "last");
    drop(subscriber);
    eventually("the servers know that it has gone", || ask(&mut client, "PUBSUB CHANNELS") == "[]");
}

#[test]
fn messages_of_any_server_reach_subscribers() {
    let Some(all) = servers("redis-server", 3, &[]) else { return };
    let node = proxy(&upstream("redis", &all[1..]), &[]);
    let lines = "SET k v;SUBSCRIBE a;GET k;PING;PSUBSCRIBE b*;SUBSCRIBE a;UNSUBSCRIBE;PUNSUBSCRIBE b*;PUBLISH a m;\
        SSUBSCRIBE s;RESET;SPUBLISH s m;MULTI;PUBLISH a m;EXEC;PUBSUB NUMSUB";
    assert_same_replies(&node, &all[0], lines);
    assert_messages_pass(&node, &all[1..]);
}

#[test]
fn subscriptions_follow_the_settings_and_outlast_their_connections() {
    let Some(all) = servers("redis-server", 2, &[]) else { return };
    let node = proxy("", &[]);
    let (mut subscriber, mut client) = (node.connect(), node.connect());
    ask(&mut subscriber, "SUBSCRIBE news");
    for server in all.chunks(1) {
        ask(&mut client, &format!("CONFIG SET upstream '{}'", upstream("redis", server)));
        await_news(&mut subscriber, &server[0]);
    }
    assert_eq!(ask(&mut all[1].connect(), "CLIENT KILL TYPE pubsub"), ":1");
    await_news(&mut subscriber, &all[1]);
    pipeline(&mut client, "CONFIG SET upstream '';PUBLISH news here");
    assert_eq!(next_message(&mut subscriber), "here");
    eventually("it leaves", || {
        all.iter().all(|server| ask(&mut server.connect(), "PUBSUB CHANNELS") == "[]")
    });
}

#[test]
fn a_subscription_that_no_server_has_is_not_confirmed() {
    let Some(all) = servers("redis-server", 1, &[]) else { return };
    let node = proxy(&upstream("redis", &all), &[]);
    ask(&mut all[0].connect(), "ACL SETUSER default resetchannels &open");
    let mut client = node.connect();
    assert_has(&ask(&mut client, "SUBSCRIBE open secret"), "NOPERM");
    eventually("it has neither", || ask(&mut client, "PUBLISH open m") == ":0");
    drop(all);
    assert_has(&ask(&mut node.connect(), "SUBSCRIBE open"), "cannot connect");
}
