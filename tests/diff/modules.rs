//! The commands on JSON documents and Bloom filters. No reference has them, so they are drawn only where Shoal is compared with
//! itself.

use crate::grammar::Arg::{self, *};
use crate::grammar::{Row, Type, row};

const DOCUMENT: Arg = Of(&["j1", "j1", "j1", "j2", "j2", "j2", "j3", "s1"]);
const FILTER: Arg = Of(&["f1", "f1", "f1", "f2", "f2", "f2", "f3", "s1"]);
const ANY: Arg = One(&[&[DOCUMENT], &[FILTER], &[Key(Type::Any)]]);

const PATH: Arg =
    Of(&["$", ".", "$.a", ".a", "$.b", "$..a", "$.*", "$..*", "$.a[0]", "$.b.c", "$..[?(@>1)]"]);
const ROOT: Arg =
    Of(&[r#"{"a":[1,2.5,"x"],"b":{"a":[],"c":true},"n":7,"s":"é"}"#, r#"[{"a":1},[2,3],false]"#]);
const JSON: Arg = One(&[&[ROOT], &[Of(&["1", "0.1", "null", r#""x""#, "[]", r#"{"a":null,"z":2}"#])]]);
const NUMBER: Arg = Of(&["1", "-2", "0.1", "1e308", "9223372036854775807"]);
const ITEMS: Arg = Many(1, 6, &[Member]);
const CAPACITY: Arg = Of(&["1", "3", "100", "20000"]);
const GROWTH: Arg = One(&[&[], &[Word("NONSCALING")], &[Word("EXPANSION"), Size]]);

pub static ROWS: &[Row] = &[
    row("JSON.SET", &[DOCUMENT, Word("$"), ROOT]).weight(60),
    row("JSON.SET", &[DOCUMENT, PATH, JSON, Opt(&[Of(&["NX", "XX"])])]),
    row("JSON.MSET", &[Many(1, 3, &[DOCUMENT, One(&[&[Word("$")], &[PATH]]), JSON])]).weight(20),
    row("JSON.MERGE", &[DOCUMENT, PATH, JSON]),
    row("JSON.GET", &[DOCUMENT, Many(0, 2, &[PATH])]),
    row("JSON.MGET", &[Many(1, 3, &[DOCUMENT]), PATH]),
    row("JSON.DEL", &[DOCUMENT, PATH]),
    row("JSON.CLEAR", &[DOCUMENT, PATH]),
    row("JSON.TOGGLE", &[DOCUMENT, PATH]),
    row("JSON.NUMINCRBY", &[DOCUMENT, PATH, NUMBER]),
    row("JSON.NUMMULTBY", &[DOCUMENT, PATH, NUMBER]),
    row("JSON.STRAPPEND", &[DOCUMENT, PATH, Word(r#""y""#)]),
    row("JSON.ARRAPPEND", &[DOCUMENT, PATH, Many(1, 2, &[JSON])]),
    row("JSON.ARRINSERT", &[DOCUMENT, PATH, Index, JSON]),
    row("JSON.ARRPOP", &[DOCUMENT, PATH, Index]),
    row("JSON.ARRTRIM", &[DOCUMENT, PATH, Index, Index]),
    row("BF.RESERVE", &[FILTER, Of(&["0.01", "0.3"]), CAPACITY, GROWTH]).weight(20),
    row("BF.ADD", &[FILTER, Member]),
    row("BF.MADD", &[FILTER, ITEMS]).weight(20),
    row("BF.INSERT", &[FILTER, Word("CAPACITY"), CAPACITY, GROWTH, Word("ITEMS"), ITEMS]).weight(20),
    row("BF.MEXISTS", &[FILTER, ITEMS]),
    row("BF.LOADCHUNK", &[FILTER, Of(&["5", "9", "8194"]), Member]),
    row("RENAME", &[ANY, ANY]).weight(20),
    row("COPY", &[ANY, ANY, Word("REPLACE")]),
    row("MOVE", &[ANY, Of(&["0", "1"])]),
];

/// Whether a request begins with this `name` only at a server with modules.
pub fn has_command(name: &[u8]) -> bool {
    name.starts_with(b"JSON.") || name.starts_with(b"BF.")
}
