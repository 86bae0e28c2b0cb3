//! Messages pass through the servers.

use shoal_testkit::Server;
use shoal_testkit::resp::Client;

use super::{assert_has, assert_same_replies, key_at, pipeline, proxy, servers, upstream};
use crate::harness::asking::says;
use crate::harness::cluster::Cluster;
use crate::harness::leases::LONGEST_LEASE;
use crate::harness::{self, eventually, text};

/// The text of a subscriber's next message.
pub(super) fn next_message(subscriber: &mut Client) -> String {
    text(subscriber.recv().expect("a message").items().last().expect("it has a text"))
}

/// Waits until the `subscriber` of `news` listens at a `server`.
fn await_news(subscriber: &mut Client, server: &Server) {
    eventually("it subscribes", || says(&mut server.connect(), "PUBSUB NUMSUB news").ends_with(":1]"));
    says(&mut server.connect(), "PUBLISH news again");
    assert_eq!(next_message(subscriber), "again");
}

/// Checks that the `subscriber` of `news` is disconnected for a gap, and that one who subscribes again at the `node` listens at a `server`.
pub(super) fn await_gap(subscriber: &mut Client, node: &Server, server: &Server) {
    assert!(subscriber.recv_within(std::time::Duration::from_secs(70)).is_err(), "it is not disconnected");
    *subscriber = node.connect();
    assert_has(&says(subscriber, "SUBSCRIBE news"), ":1]");
    await_news(subscriber, server);
}

/// Checks that each message arrives once, wherever it is published.
pub(super) fn assert_messages_pass(node: &Server, primaries: &[Server]) {
    let (mut subscriber, mut client) = (node.connect(), node.connect());
    pipeline(&mut subscriber, "SUBSCRIBE news;PSUBSCRIBE __keyevent@0__:lp*;SSUBSCRIBE shard");
    for server in primaries {
        let key = key_at(node, server);
        says(&mut server.connect(), "CONFIG SET notify-keyspace-events El");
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
    eventually("the servers know that it has gone", || says(&mut client, "PUBSUB CHANNELS") == "[]");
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
fn subscriptions_follow_the_settings_and_end_after_a_gap() {
    let Some(all) = servers("redis-server", 2, &[]) else { return };
    let node = proxy("", &[]);
    let (mut subscriber, mut client) = (node.connect(), node.connect());
    says(&mut subscriber, "SUBSCRIBE news");
    says(&mut client, &format!("CONFIG SET upstream '{}'", upstream("redis", &all[..1])));
    await_news(&mut subscriber, &all[0]);
    says(&mut client, &format!("CONFIG SET upstream '{}'", upstream("redis", &all[1..])));
    await_gap(&mut subscriber, &node, &all[1]);
    assert_eq!(says(&mut all[1].connect(), "CLIENT KILL TYPE pubsub"), ":1");
    await_gap(&mut subscriber, &node, &all[1]);
    pipeline(&mut client, "CONFIG SET upstream '';PUBLISH news here");
    assert_eq!(next_message(&mut subscriber), "here");
    eventually("it leaves", || {
        all.iter().all(|server| says(&mut server.connect(), "PUBSUB CHANNELS") == "[]")
    });
}

#[test]
fn a_subscription_that_no_server_has_is_not_confirmed() {
    let Some(all) = servers("redis-server", 1, &[]) else { return };
    let node = proxy(&upstream("redis", &all), &[]);
    says(&mut all[0].connect(), "ACL SETUSER default resetchannels &open");
    let mut client = node.connect();
    assert_has(&says(&mut client, "SUBSCRIBE open secret"), "NOPERM");
    eventually("it has neither", || says(&mut client, "PUBLISH open m") == ":0");
    drop(all);
    assert_has(&says(&mut node.connect(), "SUBSCRIBE open"), "cannot connect");
}

#[test]
fn a_message_waits_for_the_writes_before_it() {
    let Some(all) = servers("redis-server", 2, &[]) else { return };
    let node = proxy(&upstream("redis", &all), &["--workers", "1"]);
    let (key, mut admin) = (key_at(&node, &all[1]), all[1].connect());
    let mut subscriber = node.connect();
    says(&mut subscriber, "SUBSCRIBE news");
    for lines in ["PUBLISH news written", "MULTI\r\nPUBLISH news written\r\nEXEC"] {
        let mut writer = node.connect();
        says(&mut admin, "CLIENT PAUSE 60000 WRITE");
        writer.send_raw(format!("SET {key} new\r\n{lines}\r\n").as_bytes()).unwrap();
        eventually("the write waits", || says(&mut admin, "INFO clients").contains("blocked_clients:1"));
        says(&mut node.connect(), "PUBLISH news paused");
        assert_eq!(next_message(&mut subscriber), "paused");
        says(&mut admin, "CLIENT UNPAUSE");
        assert_eq!(next_message(&mut subscriber), "written");
    }
}

#[test]
fn a_subscription_that_a_living_server_lacks_is_not_confirmed() {
    let Some(all) = servers("redis-server", 2, &["--unixsocket", "s"]) else { return };
    let socket = all[0].dir().join("s");
    let node = proxy(&upstream(&format!("redis {}", socket.display()), &all[1..]), &["--workers", "1"]);
    let mut client = node.connect();
    assert_eq!(says(&mut client, "PUBLISH news m"), ":0");
    std::fs::remove_file(socket).unwrap();
    assert_has(&says(&mut client, "SUBSCRIBE news"), "cannot connect");
    assert_eq!(says(&mut client, "INFO upstream").matches("failed=0").count(), 1);
}

#[test]
fn messages_avoid_a_dead_server() {
    let Some(mut all) = servers("redis-server", 2, &[]) else { return };
    let node = proxy(&upstream("redis", &all), &[]);
    let (mut subscriber, mut client) = (node.connect(), node.connect());
    assert_eq!(says(&mut client, "PUBLISH news m"), ":0");
    drop(all.remove(0));
    // RESP3 needs a new connection, so this message is the first to find the server dead.
    assert_eq!(pipeline(&mut client, "HELLO 3;PUBLISH news m")[1].to_string(), ":0");
    assert_has(&says(&mut subscriber, "PSUBSCRIBE *"), ":1]");
    pipeline(&mut client, &Vec::from_iter((0..20).map(|n| format!("PUBLISH {n}:news {n}"))).join(";"));
    (0..20).for_each(|n| assert_eq!(next_message(&mut subscriber), n.to_string()));
}

#[test]
fn members_that_share_their_messages_are_heard_once() {
    let cluster = Cluster::start_with(3, &[LONGEST_LEASE]);
    let lone = [(); 2].map(|()| harness::node(&[]));
    let node = proxy(&upstream(&upstream("redis", &cluster.nodes), &lone), &[]);
    let mut subscriber = node.connect();
    says(&mut subscriber, "SUBSCRIBE news");
    for (n, server) in cluster.nodes.iter().chain(&lone).chain([&node]).enumerate() {
        assert_eq!(says(&mut server.connect(), &format!("PUBLISH news {n}")), ":1");
        assert_eq!(next_message(&mut subscriber), n.to_string());
    }
    let listens = |server: &&Server| {
        says(&mut server.connect(), "CLIENT LIST TYPE pubsub")
            .contains(&format!("laddr={} ", server.resp_addr()))
    };
    let others = cluster.nodes.iter().filter(|server| !listens(server)).map(|it| it.resp_addr().to_string());
    let line = format!("CONFIG SET upstream 'redis {}'", Vec::from_iter(others).join(" "));
    let first = cluster.nodes.iter().find(listens).unwrap();
    assert_eq!(says(&mut node.connect(), &line), "+OK");
    eventually("it leaves", || !listens(&first));
    await_gap(&mut subscriber, &node, first);
}

#[test]
fn connections_end_with_the_last_subscription() {
    let Some(all) = servers("redis-server", 1, &[]) else { return };
    let node = proxy(&upstream("redis", &all), &[]);
    let (mut client, mut admin) = (node.connect(), all[0].connect());
    for end in ["UNSUBSCRIBE", "RESET", "UNSUBSCRIBE news"] {
        says(&mut client, "SUBSCRIBE news");
        let link = text(&admin.line("CLIENT LIST TYPE pubsub").unwrap());
        let id = link.split(['=', ' ']).nth(1).expect("it listens");
        says(&mut client, end);
        eventually(end, || !says(&mut admin, &format!("CLIENT LIST ID {id}")).contains("addr="));
    }
}
