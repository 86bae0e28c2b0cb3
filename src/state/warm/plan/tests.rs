use super::*;
use crate::config::upstream::Server;
use crate::state::warm::switch::Switch;
use std::time::Duration;

fn warm(hosts: &[&str]) -> Settings {
    let server = |host: &&str| Server { host: (*host).into(), port: 6379, weight: 1, name: None };
    Settings {
        kind: Kind::Redis,
        mode: Mode::Warm,
        writes: Writes::Copy,
        servers: hosts.iter().map(server).collect(),
        primary_name: None,
        hash: "md5".into(),
        distribution: "ketama".into(),
        hash_tag: None,
        key_prefixes: Vec::new(),
        ejects: false,
        reads_replicas: false,
        timeout: Duration::from_secs(1),
        login: Vec::new(),
        sentinel_login: Vec::new(),
        is_tls: false,
        db: None,
    }
}

fn proxy(hosts: &[&str]) -> Settings {
    Settings { mode: Mode::Proxy, ..warm(hosts) }
}

fn history_after(changes: &[Option<Settings>]) -> History {
    let mut history = History::default();
    for settings in changes {
        history.configure(settings.as_ref());
    }
    history
}

#[test]
fn the_layout_depends_only_on_where_keys_are_placed() {
    let rehashed = |hosts: &[&str]| Settings { hash: "crc32".into(), ..warm(hosts) };
    assert_eq!(layout(&warm(&["a"])), layout(&proxy(&["a"])));
    assert_eq!(layout(&warm(&["a"])), layout(&rehashed(&["a"])));
    assert_ne!(layout(&warm(&["a", "b"])), layout(&rehashed(&["a", "b"])));
    assert_ne!(layout(&warm(&["a"])), layout(&warm(&["b"])));
}

#[test]
fn an_ended_migration_continues_only_with_one_of_its_servers() {
    let history = history_after(&[Some(warm(&["a", "b"])), None]);
    assert_eq!(history.plan.phase, Phase::Ended);
    assert!(history.continues_with(&warm(&["b", "c"])));
    assert!(!history.continues_with(&warm(&["c"])));
}

#[test]
fn a_return_to_earlier_servers_warns_once_if_their_writes_are_forgotten() {
    let mut history = history_after(&[Some(warm(&["a"])), Some(warm(&["b"]))]);
    assert!(history.plan.has_moved);
    assert!(!history.take_warning(Some(&warm(&["a"]))));
    history.forget();
    assert!(!history.take_warning(Some(&warm(&["b"]))));
    assert!(history.take_warning(Some(&warm(&["a"]))));
    assert!(!history.take_warning(Some(&warm(&["a"]))));
}

#[test]
fn only_changes_between_warm_and_proxy_mode_are_switches() {
    let switch = |before: Option<Settings>, after: Settings| {
        let mut switch = Switch::default();
        switch.add(3, &history_after(&[before]), Some(&after));
        switch
    };
    assert_eq!(switch(Some(warm(&["a"])), proxy(&["a"])).to_proxy, bit(3));
    assert_eq!(switch(Some(proxy(&["a"])), warm(&["a"])).to_warm, [3]);
    assert_eq!(switch(Some(warm(&["a"])), warm(&["b"])), Switch::default());
    assert_eq!(switch(None, proxy(&["a"])), Switch::default());
}

#[test]
fn the_stored_form_of_a_history_stays_the_same() {
    let history = History {
        plan: Plan { phase: Phase::Ended, copies: true, is_redis: false, layout: 5, has_moved: false },
        used: Vec::new(),
        outdated_layouts: [7].into(),
        outdated_servers: [("a".into(), None)].into(),
    };
    assert_eq!(postcard::to_vec(&history).unwrap(), [2, 1, 0, 5, 0, 0, 1, 7, 1, 1, b'a', 0]);
}
