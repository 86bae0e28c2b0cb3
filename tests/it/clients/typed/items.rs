//! Locks, versions, tags and events with keys that are no text, and values that are no JSON.

use super::cluster::three;
use super::{MINUTE, in_time, node, plain_reply};
use futures_util::{FutureExt, StreamExt, TryStreamExt};
use shoal::Node;
use shoal::cache::{Error, Event, Match, Newer, Op, Options, Postcard, Version};
use std::time::Duration;

const EVENTS: &[(&str, &str)] = &[("notify-keyspace-events", "KA")];

#[tokio::test]
async fn on_one_node() {
    let node = node(EVENTS);
    check_items(&node, &node).await;
}

#[tokio::test]
async fn on_three_nodes() {
    let (nodes, _files) = three(EVENTS).await;
    check_items(&nodes[1], &nodes[2]).await;
}

async fn check_items(writing: &Node, reading: &Node) {
    let [writer, reader] =
        [writing, reading].map(|node| node.cache("shop").typed::<[u8; 16], Vec<f64>>().with_codec(Postcard));
    // As text, all of these would be the same sixteen replacement characters.
    let keys = Vec::from_iter((0xf8..=0xff).map(|byte| [byte; 16]));
    let (options, mut events) = (Options::new().tag("all"), reader.events("").await.unwrap());
    plain_reply(writing, "SET foreign 1 TAGS 1 all");
    for key in &keys {
        let lock = writer.lock(key, MINUTE, Duration::ZERO).await.unwrap();
        assert!(matches!(reader.lock(key, MINUTE, Duration::ZERO).await, Err(Error::Locked)));
        lock.set_and_unlock(&vec![f64::INFINITY], &options).await.unwrap();
        assert_eq!(reader.get(key).await.unwrap(), Some(vec![f64::INFINITY]));
        let mut heard = (&mut events).filter(|event| std::future::ready(!matches!(event, Ok(Event::Missed))));
        assert_eq!(in_time(heard.try_next()).await.unwrap(), Some(Event::Written(*key)));
    }
    let mut tagged = reader.keys_tagged(Match::Any, &["all"]).await.unwrap();
    tagged.sort();
    assert_eq!(tagged, keys);

    let key = &keys[0];
    let (_, first) = reader.get_versioned(key).await.unwrap().unwrap();
    let second = writer.set_if_version(key, first, &vec![2.0], &options).await.unwrap();
    assert!(matches!(
        writer.set_if_version(key, Version::MISSING, &vec![], &options).await,
        Err(Error::Conflict)
    ));
    assert_eq!(reader.get_if_newer(key, first).await.unwrap(), Newer::Changed(vec![2.0], second));
    assert!(writer.set_tags(key, &["kept"]).await.unwrap());
    assert_eq!(reader.tags(key).await.unwrap(), ["kept"]);
    assert_eq!(writer.remove_tagged(Match::Any, &["all"]).await.unwrap(), 8);
    assert_eq!(reader.entries().try_collect::<Vec<_>>().await.unwrap(), [(*key, vec![2.0])]);
    assert_eq!(writer.modify(key, &options, |_| Op::Remove).await.unwrap(), Op::Remove);
    assert_eq!(reader.keys().count().await, 0);
}

#[tokio::test]
async fn a_removal_by_modify_loses_no_concurrent_change() {
    let node = node(&[]);
    let stock = node.cache("shop").typed::<(String, u32), u32>();
    let (key, options) = (("tea".to_string(), 7), Options::new());
    let take_one = |count| match count {
        None => Op::Keep,
        Some(1) => Op::Remove,
        Some(count) => Op::Set(count - 1),
    };
    stock.set(&key, &1).await.unwrap();
    let restocked_meanwhile = |count| {
        plain_reply(&node, "SET tea:7 2 IFEQ 1");
        take_one(count)
    };
    assert_eq!(stock.modify(&key, &options, restocked_meanwhile).await.unwrap(), Op::Set(1));
    for expected in [Op::Remove, Op::Keep] {
        assert_eq!(stock.modify(&key, &options, take_one).await.unwrap(), expected);
        assert_eq!(stock.get(&key).await.unwrap(), None);
    }
}

#[tokio::test]
async fn a_stream_whose_polls_are_given_up_skips_no_key() {
    let node = node(&[]);
    let shop = node.cache("shop").typed::<u32, u32>();
    shop.set_many(&Vec::from_iter((0..1000).map(|key| (key, key))), &Options::new()).await.unwrap();
    let (mut keys, mut seen) = (shop.keys(), Vec::new());
    loop {
        match keys.next().now_or_never().map(Result::unwrap) {
            Some(Some(key)) => seen.push(key),
            Some(None) => break,
            None => tokio::task::yield_now().await,
        }
    }
    seen.sort();
    assert_eq!(seen, Vec::from_iter(0..1000));
}
