//! The key browser: finds keys, and describes one.
//!
//! GET and its like would renew TTLs and return values of any size, so the node looks at a key by ITEM.PEEK, with its own
//! rights. Invariant: nothing of that reply is shown unless the user may run an ordinary command that shows the same.

use super::keys::{SCAN_TIME, describe_holder};
use super::{Answer, Parameters, shown, shown_up_to};
use crate::admin::session::{Failure, Session, bytes, field, items, number, text};
use crate::cluster::metadata::Member;
use crate::command::item::peek::MAX_ELEMENT_BYTES;
use crate::text::glob::Glob;
use crate::text::number::hex_digits;
use axum::extract::Query;
use axum::http::StatusCode;
use axum::{Extension, Json};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::Deserialize;
use serde_json::{Value, json};
use shoal_protocol::resp::Reply;
use std::time::Instant;

/// A page ends with the step that makes it this long.
const PAGE_KEYS: usize = 50;
/// The most keys that a step visits. Steps grow to this while they find little.
const MAX_STEP_KEYS: usize = 1000;
/// A longer name would not fit into the head of a request.
const MAX_NAMED_BYTES: usize = 16 * 1024;

/// A command on one key: its name, and the arguments after the key.
type OnKey = (&'static str, &'static [&'static str]);

/// The commands that show a value of each type.
const READERS: [(&str, &[OnKey]); 8] = [
    ("string", &[("GET", &[]), ("GETRANGE", &["0", "-1"])]),
    ("hash", &[("HGETALL", &[]), ("HSCAN", &["0"])]),
    ("list", &[("LRANGE", &["0", "-1"])]),
    ("set", &[("SMEMBERS", &[]), ("SSCAN", &["0"])]),
    ("zset", &[("ZRANGE", &["0", "-1"]), ("ZSCAN", &["0"])]),
    ("stream", &[("XRANGE", &["-", "+"]), ("XREVRANGE", &["+", "-"])]),
    ("ReJSON-RL", &[("JSON.GET", &[])]),
    ("MBbloom--", &[("BF.INFO", &[])]),
];

pub(super) const BY_PATTERN: [&str; 2] = ["SCAN", "0"];
pub(super) const BY_TAG: [&str; 5] = ["TAG.SCAN", "0", "ANY", "1", ""];

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Search {
    db: usize,
    pattern: Option<String>,
    tag: Option<String>,
    cursor: u64,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Named {
    db: usize,
    key: Option<String>,
    /// The name in base64, as a search gives it.
    id: Option<String>,
}

/// GET /api/keys?db=0&pattern=*&tag=red&cursor=0: a page of keys, and the next cursor, which is "0" at the end.
pub(super) async fn find(Extension(session): Extension<Session>, search: Parameters<Search>) -> Answer {
    let Query(search) = search?;
    let (names, cursor) = scan(&session, &search).await?;
    // A proxy would refuse each, and count an error.
    let peeks = if session.state().upstreams.is_proxied(search.db) {
        vec![Reply::Null; names.len()]
    } else {
        session.peek(search.db, &names, &[]).await?
    };
    let describe = |(name, peek): (&Vec<u8>, &Reply)| {
        let is_gone = bytes(field(peek, "type")) == b"none";
        (!is_gone).then(|| Key { session: &session, db: search.db, name }.summary(peek))
    };
    let keys: Vec<Value> = names.iter().zip(&peeks).filter_map(describe).collect();
    // The cursors of proxy mode do not fit into a number of JavaScript.
    Ok(Json(json!({ "db": search.db, "cursor": cursor, "keys": keys })))
}

/// Scans until a page is full or the time is up. Returns the names that the user may see, and the next cursor.
async fn scan(session: &Session, search: &Search) -> Result<(Vec<Vec<u8>>, String), Failure> {
    let (db, began) = (search.db, Instant::now());
    let mut commands = session.connect(db)?;
    let pattern = search.pattern.as_deref().filter(|pattern| !pattern.is_empty()).unwrap_or("*");
    let has_stale =
        session.state().caches.rules(db).stale_ms > 0 && !session.state().upstreams.is_proxied(db);
    let (mut names, mut cursor, mut step_keys) = (Vec::new(), search.cursor.to_string(), PAGE_KEYS);
    loop {
        let count = step_keys.to_string();
        let request = match &search.tag {
            Some(tag) => vec!["TAG.SCAN", &cursor, "ANY", "1", tag, "COUNT", &count],
            // Only where it matters, as upstream servers do not know the option.
            None if has_stale => vec!["SCAN", &cursor, "COUNT", &count, "KEEPSTALE", "MATCH", pattern],
            None => vec!["SCAN", &cursor, "COUNT", &count, "MATCH", pattern],
        };
        let reply = commands.run(&request).await?;
        let [next, found] = items(&reply) else {
            return Err(Failure::unavailable("the reply to a scan has no cursor"));
        };
        let mut found: Vec<&[u8]> = items(found).iter().map(bytes).collect();
        if search.tag.is_some() {
            let glob = Glob::new(pattern.as_bytes(), false);
            found.retain(|name| glob.matches(name));
        } else {
            // Unlike TAG.SCAN, SCAN ignores the user's key patterns.
            found.retain(|name| Key { session, db, name }.is_visible());
        }
        // A long step has run into a region or a hash tag, where most keys match. A short one repeats it.
        if found.len() > 2 * PAGE_KEYS && step_keys > PAGE_KEYS {
            step_keys = PAGE_KEYS;
            continue;
        }
        if found.len() < PAGE_KEYS / 4 {
            step_keys = MAX_STEP_KEYS.min(2 * step_keys);
        }
        names.extend(found.into_iter().map(<[u8]>::to_vec));
        cursor = text(bytes(next));
        let is_full = names.len() >= PAGE_KEYS
            || names.iter().map(Vec::len).sum::<usize>() >= PAGE_KEYS * MAX_NAMED_BYTES;
        if cursor == "0" || is_full || began.elapsed() >= SCAN_TIME {
            return Ok((names, cursor));
        }
    }
}

/// GET /api/key?db=0&key=name, or with `id` in place of `key`.
pub(super) async fn show(Extension(session): Extension<Session>, named: Parameters<Named>) -> Answer {
    let Query(Named { db, key, id }) = named?;
    let malformed = |why| Failure::new(StatusCode::BAD_REQUEST, why);
    let name = match (key, id) {
        (Some(key), None) => key.into_bytes(),
        (None, Some(id)) => URL_SAFE_NO_PAD.decode(id).map_err(|_| malformed("id is not URL-safe base64"))?,
        _ => return Err(malformed("give either key or id")),
    };
    session.require_database(db)?;
    let key = Key { session: &session, db, name: &name };
    if !key.is_visible() {
        // This fails, names the missing right, and leaves an entry in ACL LOG.
        session.require_in(db, &[b"GET", key.name])?;
    }
    let peek = session.peek(db, std::slice::from_ref(&name), &["WITHVALUE"]).await?.remove(0);
    match &peek {
        Reply::Error(why) => Err(Failure::of_reply(why)),
        _ => Ok(Json(key.details(&peek))),
    }
}

/// Whether the user may read every value, whatever its key, type and database.
pub(super) fn may_read_everything(session: &Session) -> bool {
    let reads_all_of = |db| {
        let may_run =
            |(command, rest): &OnKey| session.may_on_all_keys(db, &[&[*command, ""], *rest].concat());
        READERS.iter().all(|(_, readers)| readers.iter().any(may_run))
    };
    session.user().is_free() || (0..session.state().keyspace.databases()).all(reads_all_of)
}

/// A key, as one user may see it.
struct Key<'a> {
    session: &'a Session,
    db: usize,
    name: &'a [u8],
}

impl Key<'_> {
    fn may_any(&self, commands: &[OnKey]) -> bool {
        commands.iter().any(|(command, rest)| {
            let words =
                [command.as_bytes(), self.name].into_iter().chain(rest.iter().map(|word| word.as_bytes()));
            self.session.may(self.db, &words.collect::<Vec<_>>())
        })
    }

    /// Whether the user may know of it. The right to read it may come from another selector than that to scan.
    fn is_visible(&self) -> bool {
        self.session.may_find(self.db, &BY_PATTERN, self.name)
            || self.session.may_find(self.db, &BY_TAG, self.name)
            || READERS.iter().any(|(_, readers)| self.may_any(readers))
    }

    /// Whether the user may read the value that `peek` has found.
    fn is_readable(&self, peek: &Reply) -> bool {
        READERS
            .iter()
            .any(|(kind, readers)| kind.as_bytes() == bytes(field(peek, "type")) && self.may_any(readers))
    }

    /// Its row in a list. What the user may not see is left out; so is all but the name if `peek` has failed.
    fn summary(&self, peek: &Reply) -> Value {
        let id = (self.name.len() <= MAX_NAMED_BYTES).then(|| URL_SAFE_NO_PAD.encode(self.name));
        let mut all = json!({ "key": shown(self.name), "id": id });
        if items(peek).is_empty() {
            return all;
        }
        let (kind, is_readable) = (text(bytes(field(peek, "type"))), self.is_readable(peek));
        if is_readable || kind == "none" || self.may_any(&[("TYPE", &[])]) {
            all["type"] = kind.into();
        }
        if is_readable {
            all["length"] = number(field(peek, "length")).into();
        }
        if self.may_any(&[("TTL", &[]), ("PTTL", &[])]) {
            all["left_ms"] = Some(number(field(peek, "pttl"))).filter(|ms| *ms >= 0).into();
        }
        if self.session.may_find(self.db, &["ITEM.LOCKS"], self.name) {
            all["lock"] = describe_holder(items(field(peek, "lock"))).into();
        }
        all
    }

    fn details(&self, peek: &Reply) -> Value {
        let (mut all, state) = (self.summary(peek), self.session.state());
        all["db"] = self.db.into();
        if self.is_readable(peek) {
            let is_one_text = matches!(all["type"].as_str(), Some("string" | "ReJSON-RL"));
            // One byte less than the command gives, so that an element which it has cut is marked.
            let limit = if is_one_text { usize::MAX } else { MAX_ELEMENT_BYTES - 1 };
            let cells =
                |row| items(row).iter().map(|cell| shown_up_to(limit, bytes(cell))).collect::<Value>();
            let rows = items(field(peek, "value"));
            let has_more = number(field(peek, "more")) == 1;
            let is_cut = is_one_text && has_more;
            let hex_cells = |row| {
                items(row).iter().map(|cell| hex_if_binary(limit, bytes(cell), is_cut)).collect::<Value>()
            };
            all["value"] = rows.iter().map(cells).collect();
            all["value_hex"] = rows.iter().map(hex_cells).collect();
            all["has_more"] = has_more.into();
        }
        if self.may_any(&[("TAG.GET", &[])]) {
            all["tags"] = items(field(peek, "tags")).iter().map(|tag| shown(bytes(tag))).collect();
            all["tag_count"] = number(field(peek, "tag-count")).into();
        }
        if self.session.may(self.db, &[b"MEMORY", &b"USAGE"[..], self.name]) {
            all["bytes"] = number(field(peek, "memory")).into();
        }
        if ["STATUS", "SLOTS"].into_iter().any(|view| self.session.may(0, &["CLUSTER", view])) {
            let (map, partition) = (state.cluster.map(), state.keyspace.partition_of(self.db, self.name));
            let primary = state.cluster.is_on().then(|| map.members.get(&map.primary(partition)?)).flatten();
            all["node"] = primary.map(Member::address).into();
            all["partition"] = partition.into();
        }
        all
    }
}

/// Up to `limit` bytes of `value` in hex, or `None` if it is text. `is_cut` says that `value` already lacks its end.
fn hex_if_binary(limit: usize, value: &[u8], is_cut: bool) -> Option<String> {
    let is_too_long = value.len() > limit;
    let start = &value[..value.len().min(limit)];
    let is_utf8 = match str::from_utf8(start) {
        Ok(_) => true,
        // A cut may fall in the middle of a character.
        Err(error) => error.error_len().is_none() && (is_cut || is_too_long),
    };
    let has_controls = start.iter().any(|byte| byte.is_ascii_control() && !b"\t\n\r".contains(byte));
    if is_utf8 && !has_controls {
        return None;
    }
    let mut hex: String = hex_digits(start).map(char::from).collect();
    if is_too_long {
        hex.push('…');
    }
    Some(hex)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_not_binary_even_if_a_cut_splits_a_character() {
        assert_eq!(hex_if_binary(9, "é\t\r\n".as_bytes(), false), None);
        assert_eq!(hex_if_binary(2, "aé".as_bytes(), false), None);
        assert_eq!(hex_if_binary(9, b"a\xc3", true), None);
        assert_eq!(hex_if_binary(9, b"a\xc3", false).as_deref(), Some("61c3"));
        assert_eq!(hex_if_binary(9, b"a\x01", false).as_deref(), Some("6101"));
        assert_eq!(hex_if_binary(2, b"\x82ab", false).as_deref(), Some("8261…"));
    }
}
