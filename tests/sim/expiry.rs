//! Clients that give a key a TTL, and read it at any node until it is gone. It must last for its TTL, and no longer.
//! Keys that one transaction has given the same TTL are gone together for another.

use crate::lists::{name, new_element};
use crate::sessions::{self, Session};
use crate::sockets::Said;
use crate::world::{MS, World};
use std::ops::Range;

const PAUSE_MS: u64 = 150;
pub const MAX_TTL_MS: u64 = 1200;

pub fn begin(w: &mut World) {
    for _ in 0..2 {
        sessions::go_on(w, PAUSE_MS, write);
    }
    sessions::go_on(w, PAUSE_MS, write_twins);
}

fn for_each_in_multi(keys: &[String; 2], step: &str) -> Vec<String> {
    vec!["MULTI".into(), step.replace('#', &keys[0]), step.replace('#', &keys[1]), "EXEC".into()]
}

fn write_twins(w: &mut World, session: Session) {
    let keys = [(); 2].map(|()| {
        let number = new_element(w) as usize;
        name(w, "twin", number)
    });
    let lines = for_each_in_multi(&keys, &format!("SET # 1 PX {}", w.rng.u64(50..MAX_TTL_MS / 4)));
    sessions::send(w, session, lines, move |w, (session, replies)| {
        if replies.are_complete() {
            read_twins(w, session, keys)
        } else {
            sessions::go_on(w, PAUSE_MS, write_twins)
        }
    });
}

fn read_twins(w: &mut World, session: Session, keys: [String; 2]) {
    sessions::send(w, session, for_each_in_multi(&keys, "PEXPIRETIME #"), move |w, (session, replies)| {
        let (Some(Said::Reply(reply)), false) = (replies.all.get(3), w.checks.excused.contains(&true)) else {
            return sessions::go_on(w, PAUSE_MS, write_twins);
        };
        let lines = Vec::from_iter(reply.split(|byte| *byte == b'\n'));
        assert!(
            lines[0] != b"*2\r" || lines[1] == lines[2],
            "{keys:?} expire apart: {}",
            reply.escape_ascii()
        );
        if lines[0] == b"*2\r" && lines[1] != b":-2\r" {
            sessions::pause(w, PAUSE_MS / 10, |w| read_twins(w, session, keys));
        } else {
            sessions::go_on(w, PAUSE_MS, write_twins);
        }
    });
}

fn write(w: &mut World, session: Session) {
    let number = new_element(w) as usize;
    let key = name(w, "brief", number);
    let ttl_ms = w.rng.u64(50..MAX_TTL_MS);
    let lines = match w.rng.u32(..3) {
        0 => format!("SET {key} 1 PX {ttl_ms}"),
        1 => format!("SET {key} 1,PEXPIRE {key} {ttl_ms}"),
        _ => format!("MULTI,SET {key} 1 PX {ttl_ms},INCR {},EXEC", name(w, "lasting", number + 1)),
    };
    sessions::send(w, session, lines.split(',').map(String::from).collect(), move |w, (_, replies)| {
        if !replies.are_complete() {
            return sessions::go_on(w, PAUSE_MS, write);
        }
        // The nodes' clocks differ, and count in whole ms.
        let margin = (w.setting.skew_ms * crate::faults::MAX_NODES as u64 + 2) * MS;
        read(w, key, replies.sent + ttl_ms * MS - margin..w.now + ttl_ms * MS + margin);
    });
}

/// Reads a `key` that `expires` at some time in this range.
fn read(w: &mut World, key: String, expires: Range<u64>) {
    sessions::go_on(w, PAUSE_MS, move |w, session| {
        sessions::send(w, session, vec![format!("EXISTS {key}")], move |w, (_, replies)| {
            let Said::Reply(reply) = &replies.all[0] else { return read(w, key, expires) };
            if reply == b":1\r\n" {
                assert!(replies.sent < expires.end, "{key} has outlived its TTL");
                return read(w, key, expires);
            }
            assert!(w.now > expires.start || w.checks.excused.contains(&true), "{key} has expired early");
            w.sessions.counts.expiries += 1;
            sessions::go_on(w, PAUSE_MS, write);
        });
    });
}
