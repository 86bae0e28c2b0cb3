//! Tests of the parser with every input also split at every byte and fed byte by byte. The expected results
//! are those of memcached 1.6.45, except where a comment says otherwise.

use proptest::prelude::*;

use super::*;
use crate::memcache::{KeyScratch, MAX_FLAGS, Meta, Tokens, Verb, WireKey};

mod meta;
mod sizes;

/// A small limit keeps the tests of oversized values readable.
const SMALL: Limits = Limits { max_item: 1000, max_line: 5000 };

/// Parses `pieces` and returns a line per request and one for the end of the input.
fn transcript<'p>(pieces: impl IntoIterator<Item = &'p [u8]>, limits: &Limits) -> Vec<String> {
    let (mut parser, mut buf, mut seen) = (RequestParser::new(), Vec::new(), Vec::new());
    for piece in pieces {
        buf.extend_from_slice(piece);
        loop {
            match parser.parse(&buf, limits) {
                Ok(Some((request, consumed))) => {
                    assert!(0 < consumed && consumed <= buf.len());
                    // Skipped data is reported once per piece of input.
                    if request != Request::Ignored {
                        seen.push(show(&request));
                    }
                    buf.drain(..consumed);
                }
                Ok(None) => {
                    assert!(parser.missing() > 0);
                    assert!(buf.len() + parser.missing() <= limits.max_item + limits.max_line + 4);
                    break;
                }
                Err(error) => {
                    seen.push(format!("closed: {error}"));
                    return seen;
                }
            }
        }
    }
    if !buf.is_empty() {
        seen.push(format!("waiting with {}", buf.len()));
    }
    seen
}

/// Checks the requests parsed from `input`, however it is split.
fn check_with(limits: &Limits, input: &[u8], expected: &[&str]) {
    assert_eq!(transcript([input], limits), expected, "{}", input.escape_ascii());
    for cut in 1..input.len() {
        let (front, back) = input.split_at(cut);
        assert_eq!(transcript([front, back], limits), expected, "{} cut at {cut}", input.escape_ascii());
    }
    assert_eq!(transcript(input.chunks(1), limits), expected, "{} byte by byte", input.escape_ascii());
}

fn check(input: impl AsRef<[u8]>, expected: &[&str]) {
    check_with(&SMALL, input.as_ref(), expected);
}

fn show(request: &Request<'_>) -> String {
    let quiet = |noreply: &bool| if *noreply { " noreply" } else { "" };
    let text = |bytes: &[u8]| bytes.escape_ascii().to_string();
    let key = |key: &WireKey<'_>| text(key.decode(&mut KeyScratch::default()));
    match request {
        Request::Get { keys, with_cas } => {
            format!("{} [{}]", if *with_cas { "gets" } else { "get" }, list(*keys))
        }
        Request::Gat { exptime, keys, with_cas } => {
            format!("{} {exptime} [{}]", if *with_cas { "gats" } else { "gat" }, list(*keys))
        }
        Request::Store { store, data } => format!(
            "{:?} {} flags={} exptime={}{} {}{}",
            store.verb,
            text(store.key),
            store.flags,
            store.exptime,
            store.cas.map_or(String::new(), |cas| format!(" cas={cas}")),
            text(data),
            quiet(&store.noreply)
        ),
        Request::Arith { key, delta, decr, noreply } => {
            format!("{} {} {delta}{}", if *decr { "decr" } else { "incr" }, text(key), quiet(noreply))
        }
        Request::Touch { key, exptime, noreply } => {
            format!("touch {} {exptime}{}", text(key), quiet(noreply))
        }
        Request::Delete { key, noreply } => format!("delete {}{}", text(key), quiet(noreply)),
        Request::MetaGet(meta) => format!("mg {}", show_meta(meta)),
        Request::MetaSet { meta, verb, data } => format!("ms {verb:?} {} {}", show_meta(meta), text(data)),
        Request::MetaDelete(meta) => format!("md {}", show_meta(meta)),
        Request::MetaArith { meta, decr } => {
            format!("ma {} {}", if *decr { "decr" } else { "incr" }, show_meta(meta))
        }
        Request::MetaNoop => "mn".into(),
        Request::MetaDebug(wire) => {
            format!("me {}{}", key(wire), if wire.is_base64() { " base64" } else { "" })
        }
        Request::FlushAll { delay, noreply } => format!("flush_all {delay}{}", quiet(noreply)),
        Request::Stats(args) => format!("stats [{}]", list(*args)),
        Request::Version => "version".into(),
        Request::Verbosity { level, noreply } => format!("verbosity {level}{}", quiet(noreply)),
        Request::Quit => "quit".into(),
        Request::CacheMemlimit { megabytes, noreply } => {
            format!("cache_memlimit {megabytes}{}", quiet(noreply))
        }
        Request::Dump { format, has_items: true } => format!("dump {format:?}"),
        Request::Dump { format, has_items: false } => format!("dump nothing {format:?}"),
        Request::Crawler(order) => format!("crawler {order:?}"),
        Request::Shutdown { valid } => format!("shutdown {valid}"),
        Request::MoveTime { seconds } => format!("debugtime {seconds}"),
        Request::Watch(events) => format!("watch [{}]", list(*events)),
        Request::RefreshCerts { noreply } => format!("refresh_certs{}", quiet(noreply)),
        Request::Tuning { noreply } => format!("OK{}", quiet(noreply)),
        Request::TooLarge { key: wire, evict, noreply } => {
            format!("too large {}{}{}", key(wire), if *evict { " evict" } else { "" }, quiet(noreply))
        }
        Request::Invalid(fault) => {
            let line = fault.line().strip_suffix(b"\r\n").expect("each fault is a line");
            format!("! {}", text(line))
        }
        Request::Ignored => "ignored".into(),
    }
}

fn list(tokens: Tokens<'_>) -> String {
    tokens.map(|token| token.escape_ascii().to_string()).collect::<Vec<_>>().join(" ")
}

/// Formats the key, the flags in order, and the values of flags that have one.
fn show_meta(meta: &Meta<'_>) -> String {
    let mut shown = meta.key().decode(&mut KeyScratch::default()).escape_ascii().to_string();
    for letter in meta.letters() {
        assert!(meta.has(letter));
        shown.push(' ');
        shown.push(char::from(letter));
        let number = match letter {
            b'T' => meta.exptime().map(i128::from),
            b'N' => meta.vivify().map(i128::from),
            b'R' => meta.recache().map(i128::from),
            b'C' => meta.cas().map(i128::from),
            b'E' => meta.new_cas().map(i128::from),
            b'F' => Some(meta.client_flags().into()),
            b'J' => Some(meta.initial().into()),
            b'D' => Some(meta.delta().into()),
            _ => None,
        };
        if let Some(number) = number {
            shown.push_str(&number.to_string());
        }
        if letter == b'O' {
            shown.push_str(&meta.opaque().expect("given")[1..].escape_ascii().to_string());
        }
    }
    shown
}

const BAD_FORMAT: &str = "! CLIENT_ERROR bad command line format";

fn long_key() -> String {
    "k".repeat(MAX_KEY + 1)
}

#[test]
fn lines_that_are_no_commands_are_errors() {
    for input in ["ab\r\n", "GET a\r\n", "get\0 a\r\n", "mx\r\n", "extstore x\r\n"] {
        check(input, &["! ERROR"]);
    }
    for input in ["\r\n", "\n", " \r\n"] {
        check(input, &[BAD_FORMAT]);
    }
}

#[test]
fn get_takes_keys_separated_by_blanks() {
    check("get a\r\n", &["get [a]"]);
    check("get a\n", &["get [a]"]);
    check("  get  a   b \r\n", &["get [a b]"]);
    check("bget a\r\n", &["get [a]"]);
    check("gets a b a\r\n", &["gets [a b a]"]);
    check("get a\tb\r\n", &["get [a\\tb]"]);
    check("get a\r\r\n", &["get [a\\r]"]);
    // In memcached the line ends at the NUL, so it would look up `a`.
    check("get a\0b\r\n", &["get [a\\x00b]"]);
    check("get\r\nget \r\ngets\r\n", &[BAD_FORMAT; 3]);
    let longest = "k".repeat(MAX_KEY);
    check(format!("get {longest} a\r\n"), &[&format!("get [{longest} a]")]);
    check(format!("get a {} a\r\n", long_key()), &[BAD_FORMAT]);
}

#[test]
fn gat_takes_a_time_before_its_keys() {
    check("gat 0 a\r\n", &["gat 0 [a]"]);
    check("gats -1 a b\r\n", &["gats -1 [a b]"]);
    check("gat\r\ngat 0\r\ngats x\r\n", &[BAD_FORMAT; 3]);
    check("gat x a\r\n", &["! CLIENT_ERROR invalid exptime argument"]);
    check(format!("gat 0 {}\r\n", long_key()), &[BAD_FORMAT]);
    // memcached keeps only the lower 32 bits.
    check("gat 99999999999 a\r\n", &["gat 1215752191 [a]"]);
    check("gat 4294967295 a\r\ngat 2147483647 a\r\n", &["gat -1 [a]", "gat 2147483647 [a]"]);
}

#[test]
fn a_store_has_a_line_and_as_many_bytes_as_that_says() {
    check("set a 0 0 1\r\nx\r\nget a\r\n", &["Set a flags=0 exptime=0 x", "get [a]"]);
    check("set a 0 0 1\nx\r\n", &["Set a flags=0 exptime=0 x"]);
    check(" set  a 4294967295  -1 2 \r\nhi\r\n", &["Set a flags=4294967295 exptime=-1 hi"]);
    check("set a +5 +0 +1\r\nx\r\n", &["Set a flags=5 exptime=0 x"]);
    check("set a 0 0 0\r\n\r\n", &["Set a flags=0 exptime=0 "]);
    check("set a 0 0 6\r\nget b\n\r\n", &["Set a flags=0 exptime=0 get b\\n"]);
    check("set a 0 0 1 noreply\r\nx\r\n", &["Set a flags=0 exptime=0 x noreply"]);
    check("set a 0 0 1 foo\r\nx\r\n", &["Set a flags=0 exptime=0 x"]);
    check("add a 1 2 1\r\nx\r\n", &["Add a flags=1 exptime=2 x"]);
    check("replace a 1 2 1\r\nx\r\n", &["Replace a flags=1 exptime=2 x"]);
    check("append a 1 2 1\r\nx\r\n", &["Append a flags=1 exptime=2 x"]);
    check("prepend a 1 2 1\r\nx\r\n", &["Prepend a flags=1 exptime=2 x"]);
    check("cas a 0 0 1 7\r\nx\r\n", &["Set a flags=0 exptime=0 cas=7 x"]);
    check(
        "cas a 0 0 1 18446744073709551615 noreply\r\nx\r\n",
        &["Set a flags=0 exptime=0 cas=18446744073709551615 x noreply"],
    );
    check("cas a 0 0 1 7 foo\r\nx\r\n", &["Set a flags=0 exptime=0 cas=7 x"]);
}

#[test]
fn http_closes_the_connection() {
    let http = "closed: HTTP request on a memcached port";
    check("GET / HTTP/1.1\r\nHost: x\r\n\r\n", &[http]);
    check("HTTP/1.1\r\nversion\r\n", &[http]);
    check("foo HTTP/1.1 x\r\nversion\r\n", &["! ERROR", "version"]);
    check("get HTTP/1.1\r\n", &["get [HTTP/1.1]"]);
}

#[test]
fn counters_change_by_an_unsigned_number() {
    check("incr n 1\r\n", &["incr n 1"]);
    check("decr n 18446744073709551615 noreply\r\n", &["decr n 18446744073709551615 noreply"]);
    check("incr n 1 foo\r\n", &["incr n 1"]);
    check("incr\r\nincr n\r\nincr n 1 noreply x\r\n", &[BAD_FORMAT; 3]);
    for delta in ["x", "-1", "18446744073709551616"] {
        check(format!("incr n {delta}\r\n"), &["! CLIENT_ERROR invalid numeric delta argument"]);
        check(format!("incr n {delta} noreply\r\n"), &[]);
    }
    check("incr n noreply\r\n", &[]);
    check(format!("incr {} 1\r\n", long_key()), &[BAD_FORMAT]);
    check(format!("incr {} 1 noreply\r\n", long_key()), &[]);
}

#[test]
fn touch_takes_a_time_after_its_key() {
    check("touch n 0\r\n", &["touch n 0"]);
    check("touch n -1 noreply\r\n", &["touch n -1 noreply"]);
    check("touch n 0 foo\r\n", &["touch n 0"]);
    check("touch\r\ntouch n\r\ntouch n 0 noreply x\r\n", &[BAD_FORMAT; 3]);
    check("touch n x\r\n", &["! CLIENT_ERROR invalid exptime argument"]);
    check("touch n noreply\r\n", &[]);
    check(format!("touch {} 0\r\n", long_key()), &[BAD_FORMAT]);
}

#[test]
fn delete_takes_no_time_but_zero() {
    check("delete a\r\ndelete a 0\r\n", &["delete a"; 2]);
    check("delete a noreply\r\ndelete a 0 noreply\r\n", &["delete a noreply"; 2]);
    check("delete noreply\r\n", &["delete noreply"]);
    let usage = "! CLIENT_ERROR bad command line format.  Usage: delete <key> [noreply]";
    check("delete a 1\r\ndelete a noreply 0\r\ndelete a 0 0\r\ndelete a 00\r\n", &[usage; 4]);
    check("delete a 1 noreply\r\ndelete a noreply noreply\r\n", &[]);
    check("delete\r\ndelete a 0 noreply x\r\n", &[BAD_FORMAT; 2]);
    check(format!("delete {}\r\n", long_key()), &[BAD_FORMAT]);
    check(format!("delete {} noreply\r\n", long_key()), &[]);
}

#[test]
fn flush_all_takes_a_delay_and_verbosity_a_level() {
    check("flush_all\r\nflush_all 0\r\n", &["flush_all 0"; 2]);
    check(
        "flush_all -1\r\nflush_all 10\r\nflush_all 1 2\r\n",
        &["flush_all -1", "flush_all 10", "flush_all 1"],
    );
    check("flush_all noreply\r\nflush_all 5 noreply\r\n", &["flush_all 0 noreply", "flush_all 5 noreply"]);
    check("flush_all x\r\n", &["! CLIENT_ERROR invalid exptime argument"]);
    check("flush_all x noreply\r\nflush_all noreply noreply\r\n", &[]);
    check("flush_all 1 2 3\r\n", &[BAD_FORMAT]);
    check("verbosity 0\r\nverbosity 9 x\r\n", &["verbosity 0", "verbosity 9"]);
    check("verbosity 1 noreply\r\nverbosity noreply\r\n", &["verbosity 1 noreply"]);
    check("verbosity\r\nverbosity 0 0 0\r\n", &[BAD_FORMAT; 2]);
    check("verbosity x\r\nverbosity -1\r\n", &[BAD_FORMAT; 2]);
}

#[test]
fn the_rest_of_the_classic_commands_are_recognised() {
    check("version\r\nversion x\r\n", &["version"; 2]);
    check("quit\r\nquit noreply\r\n", &["quit"; 2]);
    check("stats\r\nstats detail on\r\n", &["stats []", "stats [detail on]"]);
    check("watch\r\nwatch fetchers mutations\r\n", &["watch []", "watch [fetchers mutations]"]);
    check("shutdown\r\nshutdown graceful\r\n", &["shutdown true"; 2]);
    check("shutdown x\r\nshutdown graceful now\r\n", &["shutdown false"; 2]);
    check("debugtime 3\r\ndebugtime -3\r\n", &["debugtime 3", "debugtime -3"]);
    check("debugtime\r\ndebugtime x\r\n", &["! ERROR"; 2]);
    check("refresh_certs\r\nrefresh_certs noreply\r\n", &["refresh_certs", "refresh_certs noreply"]);
}

#[test]
fn tuning_of_what_is_not_there_is_validated() {
    check("cache_memlimit 64\r\ncache_memlimit 64 x\r\n", &["cache_memlimit 64"; 2]);
    check("cache_memlimit 64 noreply\r\n", &["cache_memlimit 64 noreply"]);
    check("cache_memlimit 1 noreply\r\n", &[]);
    check("cache_memlimit 1\r\n", &["! MEMLIMIT_TOO_SMALL cannot set maxbytes to less than 8m"]);
    check("cache_memlimit 2000000000\r\n", &["! MEMLIMIT_ADJUST_FAILED input value is megabytes not bytes"]);
    check(
        "cache_memlimit\r\ncache_memlimit x\r\ncache_memlimit -1\r\ncache_memlimit 1 2 3\r\n",
        &["! ERROR"; 4],
    );

    check("slabs reassign 1 2\r\nslabs reassign 0 1\r\n", &["! NOSPARE source class has no spare pages"; 2]);
    check("slabs reassign 1 1\r\n", &["! SAME src and dst class are identical"]);
    check("slabs reassign 100 1\r\nslabs reassign -1 2\r\n", &["! BADCLASS invalid src or dst class id"; 2]);
    check("slabs reassign x 2\r\nslabs automove x\r\n", &[BAD_FORMAT; 2]);
    check("slabs automove 0\r\nslabs automove 2\r\nslabs automove ratio 0.5\r\n", &["OK"; 3]);
    check("slabs automove 1 noreply\r\nslabs automove window 3\r\n", &["OK noreply", "OK"]);
    let bad_window = "! CLIENT_ERROR automove window too low or too high";
    check("slabs automove window 2\r\nslabs automove window 1801\r\n", &[bad_window; 2]);
    check("slabs\r\nslabs foo\r\nslabs reassign\r\nslabs automove\r\nslabs automove 3\r\n", &["! ERROR"; 5]);
    check("slabs automove ratio\r\nslabs automove ratio x\r\n", &["! ERROR"; 2]);

    check("lru tune 10 25 0.1 2.0\r\nlru mode flat\r\nlru mode segmented\r\nlru temp_ttl -1\r\n", &["OK"; 4]);
    check("lru mode flat noreply\r\n", &["OK noreply"]);
    check("lru tune 50 50 0.1 2.0\r\n", &["! ERROR hot and warm pcts must not exceed 80"]);
    check("lru tune 10 25 0 2.0\r\n", &["! ERROR hot/warm age factors must be greater than 0"]);
    check(
        "lru\r\nlru foo\r\nlru tune 10\r\nlru tune x 25 1 2\r\nlru mode x\r\nlru temp_ttl x\r\n",
        &["! ERROR"; 6],
    );

    check("lru_crawler enable\r\nlru_crawler disable\r\n", &["crawler Enable", "crawler Disable"]);
    check("lru_crawler crawl all\r\nlru_crawler crawl 1,2\r\n", &["crawler Crawl"; 2]);
    check("lru_crawler tocrawl 0\r\nlru_crawler sleep 0\r\n", &["OK"; 2]);
    check("lru_crawler sleep 1000001\r\n", &["! CLIENT_ERROR sleep must be one second or less"]);
    check("lru_crawler sleep x\r\nlru_crawler tocrawl x\r\n", &[BAD_FORMAT; 2]);
    check("lru_crawler crawl x\r\nlru_crawler metadump 999\r\n", &["! BADCLASS invalid class id"; 2]);
    check("lru_crawler metadump all\r\nlru_crawler metadump hash\r\n", &["dump Metadump"; 2]);
    check("lru_crawler mgdump all\r\nlru_crawler mgdump 5,1\r\n", &["dump Mgdump"; 2]);
    check("lru_crawler mgdump 2,11\r\n", &["dump nothing Mgdump"]);
    check(
        "lru_crawler\r\nlru_crawler foo\r\nlru_crawler crawl\r\nlru_crawler enable noreply\r\n",
        &["! ERROR"; 4],
    );
}

#[test]
fn requests_of_a_pipeline_come_out_in_order() {
    check(
        "set foo 0 0 6\r\nfooval\r\ndelete foo\r\nmg foo v q\r\nms foo 3 q\r\nbar\r\nmn\r\nquit\r\n",
        &["Set foo flags=0 exptime=0 fooval", "delete foo", "mg foo v q", "ms Set foo q bar", "mn", "quit"],
    );
}

fn words() -> impl Strategy<Value = Vec<u8>> {
    // Commands, arguments and garbage, in proportions that often pass the first check.
    let word = prop_oneof![
        prop::sample::select(vec![
            "get",
            "gets",
            "gat",
            "set",
            "add",
            "cas",
            "append",
            "incr",
            "touch",
            "delete",
            "mg",
            "ms",
            "md",
            "ma",
            "me",
            "mn",
            "flush_all",
            "verbosity",
            "stats",
            "lru",
            "slabs",
            "lru_crawler",
            "cache_memlimit",
            "quit",
        ]),
        prop::sample::select(vec![
            "0",
            "1",
            "2",
            "3",
            "-1",
            "+4",
            "5",
            "4294967296",
            "noreply",
            "a",
            "key",
            "bg==",
            "b",
            "k",
            "v",
            "q",
            "T3",
            "O1",
            "C2",
            "MA",
            "ME",
            "Fx",
            "x",
            "all",
            "sleep",
            "tune",
            "mode",
            "flat",
            "\t",
        ]),
        prop::sample::select(vec![
            " ",
            "\r\n",
            "\r\n",
            "\n",
            "\r",
            "x\r\n",
            "ab\r\n",
            "\r\nhi\r\n",
            "HTTP/",
            "\u{80}"
        ]),
    ];
    prop::collection::vec(word, 0..40).prop_map(|words| words.join(" ").into_bytes())
}

proptest! {
    #[test]
    fn the_same_requests_are_found_however_the_input_is_cut(
        input in words(),
        cuts in prop::collection::vec(any::<prop::sample::Index>(), 0..4),
    ) {
        let mut cuts: Vec<usize> = cuts.iter().map(|cut| cut.index(input.len() + 1)).collect();
        cuts.extend([0, input.len()]);
        cuts.sort_unstable();
        let pieces = cuts.windows(2).map(|ends| &input[ends[0]..ends[1]]);
        prop_assert_eq!(transcript(pieces, &SMALL), transcript([&input[..]], &SMALL));
    }

    #[test]
    fn any_bytes_give_the_same_result_at_once_and_one_by_one(input in prop::collection::vec(any::<u8>(), 0..300)) {
        prop_assert_eq!(transcript(input.chunks(1), &SMALL), transcript([&input[..]], &SMALL));
    }

    #[test]
    fn a_store_is_read_as_it_was_written(
        key in "[!-~]{1,250}",
        flags in any::<u32>(),
        exptime in any::<i32>().prop_map(i64::from),
        cas in any::<Option<u64>>(),
        noreply in any::<bool>(),
        data in prop::collection::vec(any::<u8>(), 0..600),
    ) {
        let mut wire = match cas {
            Some(cas) => format!("cas {key} {flags} {exptime} {} {cas}", data.len()),
            None => format!("prepend {key} {flags} {exptime} {}", data.len()),
        };
        wire.push_str(if noreply { " noreply\r\n" } else { "\r\n" });
        let mut wire = wire.into_bytes();
        wire.extend_from_slice(&data);
        wire.extend_from_slice(b"\r\n");

        let verb = if cas.is_some() { Verb::Set } else { Verb::Prepend };
        let store = crate::memcache::Store { verb, key: key.as_bytes(), flags, exptime, cas, noreply };
        let parsed = RequestParser::new().parse(&wire, &Limits::default());
        prop_assert_eq!(parsed, Ok(Some((Request::Store { store, data: &data }, wire.len()))));
    }
}

#[test]
fn a_look_ahead_sees_plain_whole_requests_alone() {
    for wire in [
        &b"get k\r\n"[..],
        b"gets k other\r\n",
        b"mg k v\r\n",
        b"set k 0 60 2 noreply\r\nab\r\n",
        b"ms k 2 T0\r\nab\r\n",
    ] {
        assert_eq!(peek(&[wire, b"get x"].concat()), Some((&b"k"[..], wire.len())));
        for cut in 0..wire.len() {
            assert_eq!(peek(&wire[..cut]), None);
        }
    }
    for wire in [
        &b"get\r\n"[..],
        b"get k\n",
        b"ms k -1\r\n",
        b"set k 0 0 9999999999999999999\r\n",
        b"version\r\n",
        b"\r\n",
    ] {
        assert_eq!(peek(wire), None);
    }
}
