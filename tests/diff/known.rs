//! The intended differences between Shoal and the servers it is compared with, each with its reason.

use shoal_testkit::Value;

use crate::grammar::Reply;
use crate::judge::{canonical, inner, near, same};
use crate::reference::{ALL, NEWER, REDIS, REDIS_7, REDIS_8, Reference, VALKEY_9};

/// A difference between a reference and the behaviour that Shoal follows.
struct Known {
    /// The references that differ in this way.
    against: &'static [Reference],
    /// The reason for the difference.
    #[expect(dead_code, reason = "kept as a field so that no entry can go without")]
    why: &'static str,
    /// Whether this is the observed difference, given the request, the reply of the reference and that of Shoal.
    seen: fn(&[Vec<u8>], &Value, &Value) -> bool,
}

/// Whether the difference between two replies to `request` is one of [`KNOWN`].
pub fn is_known(against: Reference, request: &[Vec<u8>], reference: &Value, subject: &Value) -> bool {
    KNOWN.iter().any(|known| known.against.contains(&against) && (known.seen)(request, reference, subject))
}

/// Whether two replies differ only because an earlier command has unpacked a value in one server; `ran` tells
/// whether the sequence contains a command whose name begins with a text.
///
/// Redis converts every sorted set that SORT reads to a skiplist and keeps it that way, which ZSCAN shows in the
/// digits of scores. Since 7.2, LSET and LINSERT convert a list that would be too large with one more element, even if
/// they add none. Shoal converts neither. Like Redis and unlike Valkey, it converts a hash for fields that HSETEX
/// sets with a time in the past. The encoding of a set made from others depends on the order in which its members are
/// found.
pub fn unpacked_before(
    ran: &dyn Fn(&str) -> bool,
    request: &[Vec<u8>],
    reference: &Value,
    subject: &Value,
) -> bool {
    let request = inner(request);
    let asked = request.get(1).is_some_and(|w| w.eq_ignore_ascii_case(b"encoding"))
        || is_one_of(&request[0], &["exec", "zscan"]);
    let stores_set = || ["sinterstore", "sunionstore", "sdiffstore"].into_iter().any(ran);
    let unpacked = |a: &Value, b: &Value| match (a.text(), b.text()) {
        (Some(b"skiplist"), Some(b"listpack")) => ran("sort"),
        (Some(b"quicklist"), Some(b"listpack")) => ran("lset") || ran("linsert"),
        (Some(b"listpack"), Some(b"hashtable")) => ran("hsetex") || stores_set(),
        (Some(b"hashtable"), Some(b"listpack")) => stores_set(),
        _ => numbers(a, b).is_some_and(|(a, b)| a == b) && ran("sort"),
    };
    asked && same(reference, subject, &unpacked)
}

/// Whether a reference has to take `payload`, a DUMP of Shoal.
///
/// 7.0 has no format for the time at which a consumer was last given an entry. Redis and Valkey each have their own
/// format for fields that expire and refuse the other's; Shoal reads both and writes Valkey's.
pub fn can_restore(against: Reference, payload: &[u8]) -> bool {
    const STREAM_WITH_CONSUMERS: u8 = 21;
    const HASH_WITH_EXPIRIES: u8 = 22;
    !matches!(
        (against, payload),
        (Reference::Redis7, [STREAM_WITH_CONSUMERS, ..]) | (Reference::Redis8, [HASH_WITH_EXPIRIES, ..])
    )
}

const KNOWN: &[Known] = &[
    Known {
        against: REDIS_7,
        why: "7.0 writes a double with 17 digits, 7.2 with as few as read back to it",
        seen: |request, old, new| {
            let scores = request[0].first().is_some_and(|b| b"zbgZBGeE".contains(b));
            scores && same(old, new, &|old, new| numbers(old, new).is_some_and(|(a, b)| a == b))
        },
    },
    Known {
        against: REDIS_7,
        why: "7.2 keeps short lists and sets in listpacks and says so; 7.0 has quicklists and hash tables",
        seen: |request, old, new| {
            let asked = request.get(1).is_some_and(|w| w.eq_ignore_ascii_case(b"encoding"));
            let pair = (old.text().unwrap_or_default(), new.text().unwrap_or_default());
            asked && matches!(pair, (b"quicklist" | b"hashtable", b"listpack"))
        },
    },
    Known {
        against: REDIS_7,
        why: "7.2 makes a new set no intset when more members are added at once than an intset may hold",
        seen: |request, old, new| {
            let asked = request.get(1).is_some_and(|w| w.eq_ignore_ascii_case(b"encoding"));
            asked && (old.text(), new.text()) == (Some(b"intset"), Some(b"listpack"))
        },
    },
    Known {
        against: REDIS_7,
        why: "7.2 refuses a rank of which there is no negative",
        seen: |request, _, new| {
            let lowest = request.iter().any(|word| word == b"-9223372036854775808");
            let refused = matches!(new, Value::Error(text) if text.starts_with(b"ERR value is out of range"));
            request[0].eq_ignore_ascii_case(b"lpos") && lowest && refused
        },
    },
    Known {
        against: REDIS_7,
        why: "7.2 checks the arguments of BITCOUNT and BITPOS before it looks for the key",
        seen: |request, old, new| {
            let counts =
                [&b"bitcount"[..], b"bitpos"].iter().any(|name| request[0].eq_ignore_ascii_case(name));
            counts && matches!(old, Value::Int(-1 | 0)) && new.is_error()
        },
    },
    Known {
        against: REDIS,
        why: "Valkey 8 refuses an unknown type in SCAN",
        seen: |_, _, new| matches!(new, Value::Error(text) if text.starts_with(b"ERR unknown type name ")),
    },
    Known {
        against: REDIS,
        why: "Valkey 8 takes a start alone in BITCOUNT",
        seen: |request, old, _| {
            let alone = request[0].eq_ignore_ascii_case(b"bitcount") && request.len() == 3;
            alone && old.is_error()
        },
    },
    Known {
        against: REDIS_7,
        why: "7.2 takes WITHSCORE in ZRANK and ZREVRANK, so one more word is no wrong number of them",
        seen: |request, old, new| {
            let rank = [&b"zrank"[..], b"zrevrank"].iter().any(|name| request[0].eq_ignore_ascii_case(name));
            rank && request.len() == 4 && old.is_error() && new.is_error()
        },
    },
    Known {
        against: ALL,
        why: "Redis sorts with strcoll, to which a text ends at its first NUL; what it takes for equal is in no order",
        seen: |request, old, new| {
            let sorts = request[0].to_ascii_lowercase().starts_with(b"sort");
            let nul = old.items().iter().filter_map(Value::text).any(|text| text.contains(&0));
            sorts && nul && canonical(Reply::Unordered, old) == canonical(Reply::Unordered, new)
        },
    },
    Known {
        against: REDIS_7,
        why: "7.2 names the command in the error about an unbalanced list of streams",
        seen: |_, old, new| {
            let unbalanced =
                |v: &Value| matches!(v, Value::Error(text) if text.starts_with(b"ERR Unbalanced "));
            unbalanced(old) && unbalanced(new)
        },
    },
    Known {
        against: REDIS_7,
        why: "7.4 has HSCAN NOVALUES",
        seen: |request, _, _| {
            let asked = request.iter().any(|word| word.eq_ignore_ascii_case(b"novalues"));
            request[0].eq_ignore_ascii_case(b"hscan") && asked
        },
    },
    Known {
        against: REDIS_7,
        why: "7.2 says what is wrong with a timeout that overflows",
        seen: |_, old, new| {
            let told = matches!(new, Value::Error(text) if text == b"ERR timeout is out of range");
            told && matches!(old, Value::Error(text) if text.starts_with(b"ERR timeout is "))
        },
    },
    Known {
        against: REDIS_7,
        why: "7.2 looks at the arguments of BITCOUNT and BITPOS before the key, Valkey 8 lets an end be left out",
        seen: |request, old, new| {
            let bits = [&b"bitcount"[..], b"bitpos"].iter().any(|name| request[0].eq_ignore_ascii_case(name));
            bits && (matches!(old, Value::Error(_)) || matches!(new, Value::Error(_)))
        },
    },
    Known {
        against: REDIS_7,
        why: "7.2 has WITHSCORE behind the member",
        seen: |request, _, _| {
            let rank = [&b"zrank"[..], b"zrevrank"].iter().any(|name| request[0].eq_ignore_ascii_case(name));
            rank && request.len() == 4
        },
    },
    Known {
        against: REDIS_7,
        why: "7.2 says since when a consumer has been given nothing",
        seen: |request, old, new| {
            let asked = request.get(1).is_some_and(|w| w.eq_ignore_ascii_case(b"consumers"));
            asked && !old.is_error() && !new.is_error() && old.items().len() <= new.items().len()
        },
    },
    Known {
        against: REDIS_7,
        why: "7.2 says since when a consumer is idle, and knows consumers that got nothing",
        seen: |request, old, new| {
            let full = request.get(3).is_some_and(|w| w.eq_ignore_ascii_case(b"full"));
            full && matches!((old, new), (Value::Map(_), Value::Map(_)) | (Value::Array(_), Value::Array(_)))
        },
    },
    Known {
        against: REDIS_7,
        why: "7.2 runs a request that has waited again, so it serves a stream named twice twice",
        seen: |request, old, new| {
            let at = request.iter().position(|word| word.eq_ignore_ascii_case(b"streams"));
            let names = at.map_or(&[][..], |at| &request[at + 1..]);
            let blocks = request.iter().any(|word| word.eq_ignore_ascii_case(b"block"));
            blocks && names.len() == 4 && names[0] == names[1] && !old.is_error() && !new.is_error()
        },
    },
    Known {
        against: ALL,
        why: "Redis takes an earlier command's number out of range for one that SORT met",
        seen: |request, old, new| {
            let refused = matches!(old, Value::Error(text) if text.starts_with(b"ERR One or more scores"));
            request[0].to_ascii_lowercase().starts_with(b"sort") && refused && !new.is_error()
        },
    },
    Known {
        against: REDIS_7,
        why: "7.0 answers a request that waits for a stream even when what was added is gone again",
        seen: |request, old, new| {
            let blocks = request.iter().any(|word| word.eq_ignore_ascii_case(b"block"));
            let nothing = |stream: &Value| stream.items().last().is_some_and(|list| list.items().is_empty());
            let empty = match old {
                Value::Map(streams) => streams.iter().all(|(_, list)| list.items().is_empty()),
                _ => old.items().iter().all(nothing),
            };
            blocks && empty && !new.is_error()
        },
    },
    Known {
        against: REDIS_7,
        why: "7.2 answers a request that waits for a group as if it came only now",
        seen: |_, old, new| {
            let gone = begins(old, &["UNBLOCKED the stream key", "NOGROUP the consumer group this client"]);
            let now =
                |text: &[u8]| text.starts_with(b"NOGROUP No such key") || text.starts_with(b"WRONGTYPE");
            gone && matches!(new, Value::Error(text) if now(text))
        },
    },
    Known {
        against: REDIS_7,
        why: "7.2 makes the consumer of an XREADGROUP, XCLAIM or XAUTOCLAIM that gets nothing",
        seen: |request, old, new| {
            let named = |name: &[u8]| request.get(1).is_some_and(|w| w.eq_ignore_ascii_case(name));
            let one_more = named(b"createconsumer") && (old.int(), new.int()) == (Some(1), Some(0));
            let few = |value: &Value| value.int().is_some_and(|n| n < 3);
            let (old, new) = (without(old, &is_as_in_redis_8), without(new, &is_as_in_redis_8));
            one_more || named(b"groups") && same(&old, &new, &|old, new| few(old) && few(new))
        },
    },
    Known {
        against: VALKEY_9,
        why: "Valkey 9 has other words than Redis for some mistakes, and clients look for those of Redis",
        seen: |_, old, new| {
            const TEXTS: &[(&str, &str)] = &[
                ("ERR member ", "ERR could not decode requested zset member"),
                ("ERR exactly one of BYRADIUS, BYBOX and BYPOLYGON", "ERR exactly one of BYRADIUS and BYBOX"),
                ("ERR invalid numkeys value or out of range", "ERR invalid numkeys value"),
                ("ERR syntax error", "ERR wrong number of key-value pairs"),
                ("ERR unknown subcommand ", "ERR Unknown command called from script"),
                ("NOSCRIPT No matching script.", "NOSCRIPT No matching script. Please use EVAL."),
            ];
            same(old, new, &|old, new| TEXTS.iter().any(|(a, b)| begins(old, &[a]) && begins(new, &[b])))
        },
    },
    Known {
        against: VALKEY_9,
        why: "Valkey 9 looks at GETEX's time before it looks for the key, Redis and Shoal afterwards",
        seen: |request, old, new| {
            let time = ["ERR value is not an integer or out of range", "ERR invalid expire time in 'getex'"];
            let no_string = |new: &Value| is_null(new) || begins(new, &["WRONGTYPE"]);
            is_one_of(&request[0], &["getex"])
                && same(old, new, &|old, new| begins(old, &time) && no_string(new))
        },
    },
    Known {
        against: REDIS,
        why: "Valkey 9 does not name itself in the errors of scripts, and calls what they use `server`",
        seen: |_, old, new| {
            same(old, new, &|old, new| reworded(old).is_some_and(|old| reworded(new) == Some(old)))
        },
    },
    Known {
        against: ALL,
        why: "7.2 names the subcommand's help in lower and upper case alike, and lists more of it",
        seen: |request, old, new| {
            let help = request.get(1).is_some_and(|w| w.eq_ignore_ascii_case(b"help"));
            help && matches!((old, new), (Value::Array(_), Value::Array(_)))
        },
    },
    Known {
        against: REDIS_7,
        why: "7.2 refuses a last id below that of a deleted entry",
        seen: |_, _, new| {
            begins(new, &["ERR The ID specified in XSETID is smaller than current max_deleted"])
        },
    },
    Known {
        against: NEWER,
        why: "since 7.2 an XREAD that has waited is refused if another of its keys has taken a wrong type meanwhile",
        seen: |request, old, new| {
            let waits = request.windows(2).any(|pair| is_one_of(&pair[0], &["block"]) && pair[1] == b"0");
            is_one_of(&request[0], &["xread"]) && waits && begins(old, &["WRONGTYPE"]) && !new.is_error()
        },
    },
    Known {
        against: VALKEY_9,
        why: "for the id +, Valkey looks for the last id that was used, Redis and Shoal for the last entry there is",
        seen: |request, old, new| {
            let last = is_one_of(&request[0], &["xread"]) && request.iter().any(|word| word == b"+");
            last && matches!(old, Value::Null | Value::NullArray) && !new.is_error()
        },
    },
    Known {
        against: REDIS_8,
        why: "a number of ids beyond 32 bits is a bad number to Shoal, as it is in Redis's XNACK",
        seen: |request, old, new| {
            let huge = request.iter().any(|word| is_one_of(word, &["2147483648", "9223372036854775807"]));
            let refused = |old: &Value, new: &Value| {
                begins(old, &["ERR The `numids` parameter"]) && begins(new, &["ERR Number of IDs must"])
            };
            huge && same(old, new, &refused)
        },
    },
    Known {
        against: VALKEY_9,
        why: "Valkey 9.1 does not say in which script or function an error was",
        seen: |_, old, new| {
            same(old, new, &|old, new| {
                old.text().is_some_and(|old| without_digest(new).as_deref() == Some(old))
            })
        },
    },
    Known {
        against: REDIS_8,
        why: "Redis 8 has other words than Valkey and 7.0 for some mistakes",
        seen: |_, old, new| {
            let texts = ["ERR unknown command '", "ERR Unbalanced 'xread' list of streams"];
            same(old, new, &|old, new| texts.iter().any(|text| begins(old, &[text]) && begins(new, &[text])))
        },
    },
    Known {
        against: REDIS_8,
        why: "Redis 8 writes coordinates with as few digits as read back to them, the others with 17 decimals",
        seen: |request, old, new| {
            let near =
                |old: &Value, new: &Value| numbers(old, new).is_some_and(|(a, b)| (a - b).abs() < 1e-16);
            request[0].to_ascii_lowercase().starts_with(b"geo") && same(old, new, &near)
        },
    },
    Known {
        against: REDIS_8,
        why: "Redis 8 has an encoding of its own for small hashes that were asked to expire",
        seen: |_, old, new| begins(old, &["listpackex"]) && begins(new, &["listpack", "hashtable"]),
    },
    Known {
        against: NEWER,
        why: "whether a string lies beside its key depends on the sizes of the server's own structures",
        seen: |_, old, new| [old, new].iter().all(|encoding| begins(encoding, &["embstr", "raw"])),
    },
    Known {
        against: VALKEY_9,
        why: "Valkey 9.1 keeps a number that a script stores as text",
        seen: |_, old, new| begins(old, &["embstr"]) && begins(new, &["int"]),
    },
    Known {
        against: NEWER,
        why: "a sorted set loses the sign of a zero in a listpack, which RESTORE may make and SORT undoes",
        seen: |_, old, new| same(old, new, &|old, new| numbers(old, new) == Some((0.0, 0.0))),
    },
    Known {
        against: &[Reference::Redis7, Reference::Valkey9],
        why: "Shoal keeps the nodes of a stream in no tree, keeps no empty ones, and has the lag, entries-read and further fields of Redis 8",
        seen: |request, old, new| {
            same_stream(request, old, new, &|name, value| {
                begins(name, &["radix-tree-"]) || is_as_in_redis_8(name, value)
            })
        },
    },
    Known {
        against: REDIS_8,
        why: "Shoal keeps the nodes of a stream in no tree, and keeps no empty ones",
        seen: |request, old, new| same_stream(request, old, new, &|name, _| begins(name, &["radix-tree-"])),
    },
    Known {
        against: REDIS_8,
        why: "Shoal refuses the options of commands on fields in Valkey's words, and may name another of two mistakes",
        seen: |request, old, new| {
            let theirs = [
                "ERR unknown argument: ",
                "ERR Only one of ",
                "ERR Multiple condition",
                "ERR FIELDS requires",
            ];
            let time = ["ERR invalid expire time", "ERR value is not an integer"];
            let fields = [
                "ERR Mandatory argument FIELDS",
                "ERR Parameter `numFields`",
                "ERR invalid number of",
                "ERR wrong number of",
            ];
            let ours = ["ERR syntax error", "ERR Unsupported option ", "ERR NX and XX", "ERR GT and LT"];
            let reworded = |old: &Value, new: &Value| {
                [old, new].iter().any(|one| begins(one, &["WRONGTYPE"]))
                    || begins(old, &theirs)
                    || begins(new, &ours)
                    || begins(old, &time) && begins(new, &fields)
            };
            is_on_fields(request) && same(old, new, &|old, new| both_refuse(old, new) && reworded(old, new))
        },
    },
    Known {
        against: VALKEY_9,
        why: "Shoal refuses the fields and times of commands on fields in Redis's words",
        seen: |request, old, new| {
            let ours = [
                "ERR Mandatory argument FIELDS",
                "ERR Unsupported option ",
                "ERR Number of fields must be",
                "ERR Parameter `numFields`",
                "ERR The `numfields` parameter",
                "ERR invalid expire time, must be >= 0",
                "ERR invalid number of fields",
                "ERR wrong number of arguments",
            ];
            let reworded =
                |old: &Value, new: &Value| begins(old, &["ERR numfields should"]) || begins(new, &ours);
            is_on_fields(request) && same(old, new, &|old, new| both_refuse(old, new) && reworded(old, new))
        },
    },
    Known {
        against: VALKEY_9,
        why: "of two conflicts between conditions Valkey 9 names the one that comes first",
        seen: |_, old, new| {
            same(old, new, &|old, new| begins(old, &["ERR GT and LT"]) && begins(new, &["ERR NX and XX"]))
        },
    },
    Known {
        against: REDIS_8,
        why: "of two mistakes in BITCOUNT Redis 8 names that of the end, Valkey that of the unit",
        seen: |request, old, new| {
            let end = begins(old, &["ERR value is not an integer"]);
            is_one_of(&request[0], &["bitcount", "bitpos"]) && end && begins(new, &["ERR syntax error"])
        },
    },
    Known {
        against: REDIS_8,
        why: "of two mistakes in INCREX Redis 8 names that of the increment, Shoal the other one",
        seen: |request, old, new| {
            let increment = ["ERR Increment is not", "ERR BYFLOAT increment"];
            let first = |old: &Value, new: &Value| {
                begins(old, &increment) && begins(new, &["ERR syntax error", "ERR LBOUND ", "ERR UBOUND "])
            };
            is_one_of(&request[0], &["increx"]) && same(old, new, &first)
        },
    },
];

/// Whether `request` is one that the reference carries out in another way than Shoal, on purpose or by a bug of
/// its own. Such a request is not sent, as the servers would hold different data afterwards.
pub fn is_disputed(against: Reference, request: &[Vec<u8>]) -> bool {
    let named = |name: &str| is_one_of(&request[0], &[name]);
    let count = |words: &[&str]| request.iter().filter(|word| is_one_of(word, words)).count();
    let comparisons = count(&["ifeq", "ifne", "ifdeq", "ifdne"]);
    let times = count(&["ex", "px", "exat", "pxat", "persist", "keepttl"]);
    match against {
        // Their check for overflow itself overflows, and the lowest number saturates at the highest.
        _ if named("bitfield") && count(&["sat"]) > 0 => {
            request.windows(4).any(|set| is_one_of(&set[0], &["set"]) && set[3] == b"-9223372036854775808")
        }
        Reference::Redis7 => false,
        // They refuse a request that has waited if another of its keys has taken a wrong type meanwhile.
        _ if waits_for_several(request) => true,
        // The tables of their scripts hold the fields of a map in another order than those of 7.0.
        _ if (named("eval") || named("eval_ro")) && count(&["lcs", "xinfo"]) > 0 => true,
        // They may find an element at the lowest or the highest index.
        _ if named("lset") => count(&["-9223372036854775808", "9223372036854775807"]) > 0,
        // To 7.0 and Shoal an empty text is 0, to them it is no number.
        _ if named("sort") => count(&["store"]) > 0 && count(&["alpha"]) == 0,
        // Like Valkey, Shoal takes no second condition beside a comparison.
        Reference::Redis8 if named("set") && comparisons > 0 && comparisons + count(&["nx", "xx"]) > 1 => {
            true
        }
        // It begins no node that has more entries than LIMIT allows; Shoal trims up to the limit, as `~` permits.
        Reference::Redis8 if named("xadd") || named("xtrim") => {
            count(&["limit"]) > 0 && count(&["delref", "acked"]) > 0
        }
        // It sends two replies if the digest is malformed: the old value and an error.
        Reference::Redis8 if named("set") && count(&["get"]) > 0 => {
            request.windows(2).any(|pair| is_one_of(&pair[0], &["ifdeq", "ifdne"]) && pair[1].len() != 16)
        }
        // Like Valkey, Shoal takes an option twice, XX beside GT or LT, conditions on the key in HSETEX, and
        // times beyond the year 4199.
        Reference::Redis8 if is_on_fields(request) => {
            let conditions = count(&["nx", "xx", "gt", "lt", "fnx", "fxx"]);
            times > 1
                || conditions > 1
                || named("hsetex") && count(&["nx", "xx"]) > 0
                || count(&["9223372036854775807"]) > 0
        }
        // Like Redis, Shoal insists on the word FIELDS, and takes options behind the fields.
        Reference::Valkey9 if is_on_fields(request) => {
            let has_word = request.iter().skip(2).any(|word| is_one_of(word, &["fields"]));
            !has_word || request.last().is_some_and(|word| is_one_of(word, &["nx"]))
        }
        // A script hides the known difference of GETEX.
        Reference::Valkey9 if named("eval") || named("eval_ro") => count(&["getex"]) > 0,
        // It misses places within a polygon that spans half the globe.
        Reference::Valkey9 if count(&["bypolygon"]) > 0 => count(&["180", "-180"]) > 0,
        // Like Redis, Shoal reads scores as strtod does, and finds nothing at a negative offset.
        Reference::Valkey9 if request[0].starts_with(b"Z") => {
            let negative = |pair: &[Vec<u8>]| is_one_of(&pair[0], &["limit"]) && pair[1].starts_with(b"-");
            count(&["0x10", " 1"]) > 0 || request.windows(2).any(negative)
        }
        _ => false,
    }
}

/// Whether `request` waits without a timeout for more than one key.
fn waits_for_several(request: &[Vec<u8>]) -> bool {
    match request {
        [name, _, _, .., timeout] if is_one_of(name, &["blpop", "brpop", "bzpopmin", "bzpopmax"]) => {
            timeout == b"0"
        }
        [name, timeout, keys, ..] if is_one_of(name, &["blmpop", "bzmpop"]) => {
            timeout == b"0" && keys != b"1"
        }
        _ => false,
    }
}

/// Whether `request` is one of the commands that name the fields of a hash behind the word FIELDS.
fn is_on_fields(request: &[Vec<u8>]) -> bool {
    let name = request[0].to_ascii_lowercase();
    name.starts_with(b"hexpire")
        || name.starts_with(b"hpexpire")
        || is_one_of(&name, &["hpersist", "httl", "hpttl", "hgetdel", "hgetex", "hsetex"])
}

fn is_one_of(word: &[u8], names: &[&str]) -> bool {
    names.iter().any(|name| word.eq_ignore_ascii_case(name.as_bytes()))
}

/// Whether `value` begins with one of `texts`. It need not be an error, as scripts also return errors as strings.
fn begins(value: &Value, texts: &[&str]) -> bool {
    value.text().is_some_and(|text| texts.iter().any(|start| text.starts_with(start.as_bytes())))
}

fn both_refuse(left: &Value, right: &Value) -> bool {
    [left, right].iter().all(|value| begins(value, &["ERR ", "WRONGTYPE "]))
}

fn is_null(value: &Value) -> bool {
    matches!(value, Value::Null | Value::NullBulk)
}

/// The error of a script without the script's digest or the function's name.
fn without_digest(error: &Value) -> Option<Vec<u8>> {
    let text = error.text()?;
    let after = |part: &[u8]| Some(text.windows(part.len()).rposition(|found| found == part)? + part.len());
    Some([&text[..after(b" script: ")?], b"on @", &text[after(b", on @")?..]].concat())
}

/// Whether two replies to XINFO are the same but for their times and the fields that are `unwanted`.
fn same_stream(
    request: &[Vec<u8>],
    left: &Value,
    right: &Value,
    unwanted: &dyn Fn(&Value, &Value) -> bool,
) -> bool {
    let (left, right) = (without(left, unwanted), without(right, unwanted));
    is_one_of(&request[0], &["xinfo"]) && same(&left, &right, &|left, right| near(left, right, 2000))
}

/// Whether a field of XINFO is one that Redis 8 has added, or counts anew: the entries that a group has read or has yet to read.
fn is_as_in_redis_8(name: &Value, _: &Value) -> bool {
    begins(name, &["entries-read", "lag", "idmp-", "pids-", "iids-", "nacked-count"])
}

/// Removes from `value` the fields, each a name and its value, that are `unwanted`.
fn without(value: &Value, unwanted: &dyn Fn(&Value, &Value) -> bool) -> Value {
    match value {
        Value::Array(items) => {
            let mut items = items.iter().peekable();
            let mut kept = Vec::new();
            while let Some(item) = items.next() {
                if items.next_if(|value| unwanted(item, value)).is_none() {
                    kept.push(without(item, unwanted));
                }
            }
            Value::Array(kept)
        }
        Value::Map(pairs) => {
            let kept = pairs.iter().filter(|(name, value)| !unwanted(name, value));
            Value::Map(kept.map(|(name, value)| (name.clone(), without(value, unwanted))).collect())
        }
        other => other.clone(),
    }
}

/// Converts the error text of a script to that of Valkey 9.
fn reworded(value: &Value) -> Option<String> {
    let text = String::from_utf8_lossy(value.text()?);
    let text = text.replace("Unknown Redis command called", "Unknown command called");
    let text = text.replace("this redis lib call", "this call").replace("Lua redis lib command", "Command");
    Some(text.replace("calling Redis command", "calling command").replace("redis.", "server."))
}

/// The floating-point numbers in two replies of the same type.
fn numbers(left: &Value, right: &Value) -> Option<(f64, f64)> {
    let number = |value: &Value| match value {
        Value::Bulk(t) | Value::Double(t) => std::str::from_utf8(t).ok()?.parse::<f64>().ok(),
        _ => None,
    };
    number(left).zip(number(right)).filter(|_| std::mem::discriminant(left) == std::mem::discriminant(right))
}
