//! Clients that send long pipelines on keys of their own, and so know each reply: it is that of one Redis.
//!
//! Within a pipeline, they log in as other users, and change their database and their protocol. Their scripts use undeclared keys only
//! sometimes, and are replaced often, so that nodes keep meeting scripts which have never done so.

use crate::lists::{name, new_element};
use crate::sessions::{self, Session};
use crate::sockets::Said;
use crate::world::World;
use shoal::internals::state::State;
use std::collections::BTreeMap;

const CLIENTS: usize = 4;
const KEYS: usize = 5;
/// The longest pause between two pipelines of a client, in ms.
const PAUSE_MS: u64 = 150;

/// Sets its key, and those named after the value. Returns their old values, and `denied` for a key that its user may not use.
const STRAYING: &str = "local r={redis.call('SET',KEYS[1],ARGV[1],'GET')} for i=2,#ARGV do \
    local old=redis.pcall('SET',ARGV[i],ARGV[1],'GET') r[i]=type(old)=='table' and 'denied' or old end return r";
/// The same for declared keys.
const CONFINED: &str =
    "local r={} for i=1,#KEYS do r[i]=redis.call('SET',KEYS[i],ARGV[1],'GET') end return r";

/// What one Redis would know of a client.
#[derive(Default)]
struct Model {
    /// Makes its keys differ from those of all other clients.
    number: usize,
    db: usize,
    is_guest: bool,
    is_resp3: bool,
    strings: BTreeMap<(usize, String), String>,
    lengths: BTreeMap<(usize, String), usize>,
    /// Makes its script differ from earlier ones.
    edition: u64,
    /// How many of a hundred requests are scripts.
    scripts: u32,
    /// Whether all its keys lie in one partition. Others make a pipeline a transaction, and this one is forwarded.
    is_plain: bool,
}

/// A command, and how its reply must begin.
type Exchange = (String, String);

/// Gives a node the users that the clients log in as.
pub fn add_users(state: &State) {
    for (user, rules) in [("admin", "on nopass +@all ~*"), ("guest", "on nopass +@all ~*:own*")] {
        assert!(state.acl.set_user(user.as_bytes(), rules.split(' ').map(str::as_bytes), true).is_ok());
    }
}

pub fn begin(w: &mut World) {
    for _ in 0..CLIENTS {
        sessions::go_on(w, PAUSE_MS, connect);
    }
}

fn connect(w: &mut World, session: Session) {
    let (scripts, is_plain) = [(0, true), (0, false), (30, false), (80, false)][w.rng.usize(..4)];
    let model = Model { number: new_element(w) as usize, scripts, is_plain, ..Model::default() };
    send(w, session, model);
}

fn send(w: &mut World, session: Session, mut model: Model) {
    if w.chance(50) {
        model.edition = new_element(w);
    }
    let mut exchanges = Vec::new();
    let longest = if w.chance(30) { 30 } else { 8 };
    for _ in 0..w.rng.usize(2..longest) {
        match w.rng.u32(..100) {
            0..12 if !model.is_plain => exchanges.push(model.change_session(w)),
            12..22 if !model.is_plain => exchanges.extend(model.transaction(w)),
            _ => exchanges.push(model.command(w)),
        }
    }
    let is_last = w.chance(10);
    if is_last {
        exchanges.extend(model.read_all(w));
    }
    let lines = exchanges.iter().map(|(line, _)| line.clone()).collect();
    sessions::send(w, session, lines, move |w, (session, replies)| {
        for ((line, expected), said) in exchanges.iter().zip(&replies.all) {
            // After a failure, the client no longer knows its keys.
            let (Said::Reply(reply), false) = (said, w.checks.excused.contains(&true)) else {
                return sessions::go_on(w, PAUSE_MS, connect);
            };
            assert!(
                reply.starts_with(expected.as_bytes()),
                "one Redis would reply {expected:?}, not {said}, to {line}"
            );
        }
        if is_last {
            return sessions::go_on(w, PAUSE_MS, connect);
        }
        sessions::pause(w, PAUSE_MS, |w| send(w, session, model));
    });
}

impl Model {
    fn change_session(&mut self, w: &mut World) -> Exchange {
        match w.rng.u32(..4) {
            0 => self.select(w),
            1 => {
                self.is_resp3 = !self.is_resp3;
                if self.is_resp3 { ("HELLO 3".into(), "%".into()) } else { ("HELLO 2".into(), "*".into()) }
            }
            _ => {
                self.is_guest = !self.is_guest;
                (format!("AUTH {} word", if self.is_guest { "guest" } else { "admin" }), "+OK\r\n".into())
            }
        }
    }

    /// Reads all strings that it may have written.
    fn read_all(&mut self, w: &World) -> Vec<Exchange> {
        let mut exchanges = vec![("AUTH admin word".into(), "+OK\r\n".into())];
        for db in 0..2 {
            self.db = db;
            exchanges.push((format!("SELECT {db}"), "+OK\r\n".into()));
            let keys = (0..KEYS).flat_map(|nth| ["own", "secret"].map(|kind| self.nth_key(w, kind, nth)));
            exchanges.extend(keys.map(|key| (format!("GET {key}"), self.get(&key))));
        }
        exchanges
    }

    fn select(&mut self, w: &mut World) -> Exchange {
        self.db = w.rng.usize(..2);
        (format!("SELECT {}", self.db), "+OK\r\n".into())
    }

    fn transaction(&mut self, w: &mut World) -> Vec<Exchange> {
        let mut exchanges = vec![("MULTI".into(), "+OK\r\n".into())];
        let mut replies = Vec::new();
        for _ in 0..w.rng.usize(1..4) {
            let (line, reply) = if w.chance(5) { self.select(w) } else { self.command(w) };
            exchanges.push((line, "+QUEUED\r\n".into()));
            replies.push(reply);
        }
        exchanges.push(("EXEC".into(), array(&replies)));
        exchanges
    }

    fn command(&mut self, w: &mut World) -> Exchange {
        let value = new_element(w).to_string();
        let [key, other] = [(); 2].map(|()| self.key(w, "own"));
        if w.chance(self.scripts) {
            return self.script(w, key, other, &value);
        }
        match w.rng.u32(..100) {
            0..25 => (format!("SET {key} {value} GET"), self.set(&key, &value)),
            25..55 => (format!("GET {key}"), self.get(&key)),
            55..65 if !self.is_plain => {
                (format!("MGET {key} {other}"), array(&[self.get(&key), self.get(&other)]))
            }
            65..75 if !self.is_plain => {
                self.set(&key, &value);
                self.set(&other, &value);
                (format!("MSET {key} {value} {other} {value}"), "+OK\r\n".into())
            }
            75..82 if !self.is_plain => {
                let line = format!("DEL {key} {other}");
                let removed =
                    [key, other].into_iter().filter_map(|key| self.strings.remove(&(self.db, key))).count();
                (line, format!(":{removed}\r\n"))
            }
            _ => {
                let queue = self.key(w, "own-queue");
                let line = format!("RPUSH {queue} {value}");
                let len = self.lengths.entry((self.db, queue)).or_default();
                *len += 1;
                (line, format!(":{len}\r\n"))
            }
        }
    }

    fn script(&mut self, w: &mut World, key: String, other: String, value: &str) -> Exchange {
        let is_confined = self.edition.is_multiple_of(4);
        let mut replies = vec![self.set(&key, value)];
        let words = match w.rng.u32(..100) {
            0..15 => {
                replies.push(self.set(&other, value));
                if is_confined {
                    format!("2 {key} {other} {value}")
                } else {
                    format!("1 {key} {value} {other}")
                }
            }
            15..25 if !is_confined => {
                let secret = self.key(w, "secret");
                replies.push(self.set(&other, value));
                replies.push(if self.is_guest {
                    "$6\r\ndenied\r\n".into()
                } else {
                    self.set(&secret, value)
                });
                format!("1 {key} {value} {other} {secret}")
            }
            _ => format!("1 {key} {value}"),
        };
        let source = sessions::as_word(if is_confined { CONFINED } else { STRAYING });
        (format!("EVAL {source}--{} {words}", self.edition), array(&replies))
    }

    fn key(&self, w: &mut World, kind: &str) -> String {
        let nth = w.rng.usize(..KEYS);
        self.nth_key(w, kind, nth)
    }

    fn nth_key(&self, w: &World, kind: &str, nth: usize) -> String {
        name(w, &format!("{kind}{}-{nth}-", self.number), self.number + if self.is_plain { 0 } else { nth })
    }

    fn get(&self, key: &str) -> String {
        match self.strings.get(&(self.db, key.into())) {
            Some(value) => format!("${}\r\n{value}\r\n", value.len()),
            None if self.is_resp3 => "_\r\n".into(),
            None => "$-1\r\n".into(),
        }
    }

    /// Returns the reply for the old value.
    fn set(&mut self, key: &str, value: &str) -> String {
        let old = self.get(key);
        self.strings.insert((self.db, key.into()), value.into());
        old
    }
}

fn array(replies: &[String]) -> String {
    format!("*{}\r\n{}", replies.len(), replies.concat())
}
