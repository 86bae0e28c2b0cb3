//! Finds the keys for which the source's stream does not tell what the source has done. `repair.rs` copies them.
//!
//! A field that has expired stays in its hash until the source removes it. The source's commands pass over it meanwhile,
//! but are sent on as they came, and without their time. Even the source's own replicas differ then:
//!
//! - HPERSIST and HPEXPIREAT of several fields revive it.
//! - HDEL removes the key with its expiry, where the source keeps both.
//! - COPY and RESTORE keep it, where the source drops it and so never sends an HDEL.
//!
//! And not all servers change JSON documents as Redis 8.8 does:
//!
//! - Valkey and older releases of Redis keep a document that JSON.DEL has emptied.
//! - Valkey drops the expiry when the root is set, and clears strings and booleans too.
//! - It reads wildcards, filters, blanks in names and the negative indexes of JSON.ARRTRIM in its own way.
//! - A command may fail only here, as Valkey's do that overflow an integer.
//!
//! Shoal itself differs from Redis 8.8 where that loses digits or elements (`docs/json.md`).
//!
//! Nor is the size of a new Bloom filter known if the source does not show its directives (`filters.rs`).
//!
//! A source without any of these pays nothing for this.

use super::filters::leaves_size_open;
use crate::client::mentions;
use crate::engine::parse::is;
use crate::ordered::CollectTree;
use crate::persistence::foreign;
use crate::state::unix_ms;
use crate::store::rdb;
use crate::store::types::json::Path;
use shoal_protocol::resp::{Args, OwnedArgs, Reply, parse_u64};
use std::collections::{BTreeMap, BTreeSet};

/// How far the source's clock may be ahead.
const CLOCK_SKEW_MS: i64 = 1000;

/// A database and a key.
pub(super) type Name = (usize, Vec<u8>);

/// When the reply to a request puts its keys in doubt, besides when one of them is already.
#[derive(Clone, Copy)]
enum Sign {
    Never,
    Always,
    /// HPEXPIRETIME names a time that has passed.
    Expired,
    /// EXISTS does not find the key.
    Gone,
    /// PEXPIRETIME names any time.
    Expires,
    /// The command fails.
    Failure,
    /// It fails, or gives a number that is no integer.
    Fraction,
    /// RENAME does not find the key. Valkey can have hashes without any field.
    NoSuchKey,
    /// SWAPDB takes the doubts along.
    Swap(usize, usize),
}

/// What to look for in the reply to a request.
pub(super) struct Watch {
    shard: Option<usize>,
    names: Vec<Name>,
    sign: Sign,
}

/// The watch for a command, and the requests to send before and after it.
#[derive(Default)]
pub(super) struct Watches {
    pub(super) before: Option<(OwnedArgs, Watch)>,
    pub(super) own: Option<Watch>,
    pub(super) after: Option<(OwnedArgs, Watch)>,
}

/// The keys that may differ from the source's.
#[derive(Default)]
pub(super) struct Doubts {
    has_expiring_fields: bool,
    has_module_writes: bool,
    pub(super) is_of_valkey: bool,
    /// By shard; each with the failure of a command on it, if there was one.
    keys: BTreeMap<Option<usize>, BTreeMap<Name, Option<String>>>,
}

impl Doubts {
    /// The keys of a `shard`.
    pub(super) fn of(&mut self, shard: Option<usize>) -> &mut BTreeMap<Name, Option<String>> {
        self.keys.entry(shard).or_default()
    }

    /// Notes whether a command with this `name` shows that the source lets fields expire, or may leave a document or filter in doubt.
    pub(super) fn observe(&mut self, name: &str, args: Args) {
        self.has_expiring_fields |= matches!(name, "hpexpireat" | "hsetex") || restores_expiring_fields(args);
        self.has_module_writes |= name.starts_with("json.") || leaves_size_open(name, args);
    }

    /// How to watch a command of the stream, which has this `name` and these `keys`.
    pub(super) fn watches(
        &self,
        shard: Option<usize>,
        db: usize,
        name: &str,
        args: Args,
        keys: &[&[u8]],
    ) -> Watches {
        let mut watches = Watches::default();
        if !self.has_expiring_fields && !self.has_module_writes {
            return watches;
        }
        let watch = |sign| Watch { shard, names: keys.iter().map(|key| (db, key.to_vec())).collect(), sign };
        let (mut own, number) = (watch(Sign::Never), |at| Some(parse_u64(args.get(at)?)? as usize));
        match name {
            _ if self.is_of_valkey && differs_at_valkey(name, args) => own.sign = Sign::Always,
            _ if differs_at_redis(name, args) => own.sign = Sign::Always,
            // Redis rounds an element to the format of its array.
            "json.numincrby" | "json.nummultby" | "json.numpowby"
                if matches!(args.get(2), Some([.., b']' | b'*'])) =>
            {
                own.sign = Sign::Fraction
            }
            _ if name.starts_with("json.") => {
                let is_root = matches!(args.get(2), None | Some(b"$" | b"."));
                let probe =
                    |command: &[u8], sign| Some((OwnedArgs::from_iter([command, &args[1]]), watch(sign)));
                own.sign = Sign::Failure;
                watches.after = match name {
                    "json.del" | "json.forget" if !is_root => probe(b"EXISTS", Sign::Gone),
                    "json.set" if is_root && self.is_of_valkey => probe(b"PEXPIRETIME", Sign::Expires),
                    _ => None,
                };
            }
            _ if leaves_size_open(name, args) => {
                watches.before = Some((OwnedArgs::from_iter([&b"EXISTS"[..], &args[1]]), watch(Sign::Gone)));
            }
            "hdel" | "hgetdel" if !self.has_expiring_fields => {}
            "copy" if !self.has_expiring_fields => {
                own.names.extend(foreign::replaced_key(db, args).map(|(db, key)| (db, key.to_vec())));
            }
            "hpersist" | "hpexpireat" => {
                // A command for one field is sent only if it has changed that.
                if let Some(at) = (2..args.len()).find(|at| is(&args[*at], "fields"))
                    && let Some(count @ 2..) = number(at + 1)
                {
                    let fields = args.from(at).iter().take(count.saturating_add(2));
                    let request = [&b"HPEXPIRETIME"[..], &args[1]].into_iter().chain(fields).collect();
                    watches.before = Some((request, watch(Sign::Expired)));
                }
            }
            "hdel" | "hgetdel" if let [key] = keys => {
                watches.after = Some((OwnedArgs::from_iter([&b"EXISTS"[..], *key]), watch(Sign::Gone)));
            }
            "copy" if let Some((db, key)) = foreign::replaced_key(db, args) => {
                (own.names, own.sign) = (vec![(db, key.to_vec())], Sign::Always);
            }
            "rename" | "renamenx" => own.sign = Sign::NoSuchKey,
            "move" => own.names.extend(number(2).map(|db| (db, args[1].to_vec()))),
            "swapdb" if let Some((a, b)) = number(1).zip(number(2)) => own.sign = Sign::Swap(a, b),
            _ if restores_expiring_fields(args) => own.sign = Sign::Always,
            _ => {}
        }
        Watches { own: Some(own), ..watches }
    }

    /// Takes in the `reply` to a watched request. True if its keys are in doubt, so that a copy will mend its `failure`.
    pub(super) fn learn(&mut self, watch: &Watch, reply: &Reply, failure: Option<&String>) -> bool {
        let keys = self.of(watch.shard);
        let is_shown = match (watch.sign, reply) {
            (Sign::NoSuchKey, Reply::Error(text)) => mentions(text, "no such key"),
            (Sign::Fraction, Reply::Bulk(text)) => text.iter().any(|byte| b".e".contains(byte)),
            (Sign::Failure | Sign::Fraction, _) => failure.is_some(),
            (_, Reply::Error(_)) => false,
            (Sign::Always, _) | (Sign::Gone, Reply::Int(0)) | (Sign::Expires, Reply::Int(0..)) => true,
            (Sign::Expired, Reply::Array(times)) => {
                let past = 0..unix_ms() + CLOCK_SKEW_MS;
                times.iter().any(|time| matches!(time, Reply::Int(at_ms) if past.contains(at_ms)))
            }
            (Sign::Swap(a, b), _) => {
                let swapped = |db| {
                    if db == a {
                        b
                    } else if db == b {
                        a
                    } else {
                        db
                    }
                };
                *keys = std::mem::take(keys)
                    .into_iter()
                    .map(|((db, key), why)| ((swapped(db), key), why))
                    .collect();
                false
            }
            _ => false,
        };
        let is_doubtful = is_shown || watch.names.iter().any(|name| keys.contains_key(name));
        for name in watch.names.iter().filter(|_| is_doubtful) {
            let first = keys.entry(name.clone()).or_default();
            *first = first.take().or_else(|| failure.cloned());
        }
        is_doubtful
    }
}

/// Whether a command with this `name` may succeed both here and at Valkey, and leave different documents.
fn differs_at_valkey(name: &str, args: Args) -> bool {
    let is_plain =
        |path: &[u8]| !path.contains(&b' ') && Path::parse(path).is_ok_and(|path| path.is_static());
    match name {
        "json.clear" | "json.mset" => true,
        "json.arrtrim" if args.iter().skip(3).any(|index| index.starts_with(b"-")) => true,
        "json.strappend" if args.len() == 3 => false,
        _ => name.starts_with("json.") && !args.get(2).is_none_or(is_plain),
    }
}

/// Likewise at Redis: a key or an element may be named twice, or matches may lie within each other.
fn differs_at_redis(name: &str, args: Args) -> bool {
    let path_has = |part| args.get(2).is_some_and(|path| mentions(path, part));
    match name {
        "json.del" | "json.forget" => path_has(","),
        "json.merge" => path_has(".."),
        "json.mset" => args.iter().skip(1).step_by(3).collect_tree::<BTreeSet<_>>().len() < args.len() / 3,
        _ => false,
    }
}

fn restores_expiring_fields(args: Args) -> bool {
    foreign::is_restore(args) && args.get(3).is_some_and(rdb::has_expiring_fields)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_filter_is_copied_unless_its_command_says_enough() {
        for (line, expected) in [
            ("bf.madd k capacity 5 error 0.1 nonscaling", true),
            ("bf.insert k capacity 5 expansion 2 items error", true),
            ("bf.insert k capacity 5 error 0.1 expansion 2 items a", false),
            ("bf.reserve k 0.1 5", true),
            ("bf.reserve k 0.1 5 nonscaling", false),
            ("bf.reserve k 0.1 500000000", false),
        ] {
            let words = Vec::from_iter(line.split(' '));
            assert_eq!(
                leaves_size_open(words[0], OwnedArgs::from_iter(&words).as_args()),
                expected,
                "{line}"
            );
        }
    }

    #[test]
    fn a_document_is_copied_if_its_source_may_have_changed_it_otherwise() {
        let failed = Reply::Error(b"ERR numeric overflow".to_vec());
        for (line, reply, at_redis, at_valkey) in [
            ("json.del k $.a", Reply::Int(0), true, true),
            ("json.del k $.a", Reply::Int(1), false, false),
            ("json.del k", Reply::Int(0), false, false),
            ("json.set k . 1", Reply::Int(5000), false, true),
            ("json.set k . 1", Reply::Int(-1), false, false),
            ("json.clear k $.*", Reply::Int(1), false, true),
            ("json.set k $.o.*.n 1", Reply::Int(1), false, true),
            ("json.arrtrim k $.a 0 -1", Reply::Int(1), false, true),
            ("json.arrtrim k $.a 0 1", Reply::Int(1), false, false),
            ("json.strappend k \"*\"", Reply::Int(1), false, false),
            ("json.del k $[0,0]", Reply::Int(1), true, true),
            ("json.mset k $.a {} k $.a.b 1", Reply::Int(1), true, true),
            ("json.mset k $ 1 l $ 1", Reply::Int(1), false, true),
            ("json.numincrby k $[0] 1", Reply::Bulk("[2.5]".into()), true, true),
            ("json.numincrby k $[0] 1", Reply::Bulk("[2]".into()), false, false),
            ("json.numincrby k $.a 1", Reply::Bulk("[2.5]".into()), false, false),
            ("json.numincrby k . 1", failed, true, true),
        ] {
            for (is_of_valkey, expected) in [(false, at_redis), (true, at_valkey)] {
                let (mut doubts, words) =
                    (Doubts { is_of_valkey, ..Doubts::default() }, Vec::from_iter(line.split(' ')));
                let args = OwnedArgs::from_iter(&words);
                doubts.observe(words[0], args.as_args());
                let Watches { own, after, .. } = doubts.watches(None, 0, words[0], args.as_args(), &[b"k"]);
                let last = after.map(|(_, watch)| watch).or(own).unwrap();
                let failure = matches!(reply, Reply::Error(_)).then(String::new);
                assert_eq!(doubts.learn(&last, &reply, failure.as_ref()), expected, "{line}");
            }
        }
    }
}
