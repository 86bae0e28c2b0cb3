//! The commands and options that redis-server 7.0 lacks, to be drawn with the rows of their families.

use crate::commands::{CONSUMER, EXPIRE_IF, FOUND, GROUP, TRIM};
use crate::grammar::Arg::{self, *};
use crate::grammar::{Reply, Row, Type::*, row};
use crate::reference::{NEWER, REDIS_8, VALKEY_9};

const TIME: &[&[Arg]] =
    &[&[Word("EX"), Seconds], &[Word("PX"), Millis], &[Word("EXAT"), Instant], &[Word("PXAT"), InstantMs]];

/// There are few values, so that comparisons often hold.
const COMPARED: Arg = Of(&["a", "a", "10", ""]);

/// The digests of `a` and `10`, the former also in upper case, and texts that are no digests.
const DIGEST: Arg =
    Of(&["e6c632b61e964e1f", "E6C632B61E964E1F", "d0698444ed39c832", "xxxxxxxxxxxxxxxx", "e6c632b6", ""]);

const COMPARISON: &[&[Arg]] = &[
    &[Word("IFEQ"), COMPARED],
    &[Word("IFNE"), COMPARED],
    &[Word("IFDEQ"), DIGEST],
    &[Word("IFDNE"), DIGEST],
];
const SET_OPTIONS: &[&[Arg]] = &[&[One(TIME)], &[Word("KEEPTTL")], &[Word("GET")], &[Of(&["NX", "XX"])]];
const INCREX_TIME: &[&[Arg]] = &[&[One(TIME)], &[One(&[&[Word("ENX")], &[Word("PERSIST")], &[]])]];

pub const STRING: &[Row] = &[
    row("SET", &[Key(Str), COMPARED]).against(NEWER).weight(30),
    row("SET", &[Key(Str), COMPARED, Word("IFEQ"), COMPARED, Some(SET_OPTIONS)]).against(NEWER),
    row("SET", &[Key(Str), COMPARED, Some(SET_OPTIONS), Many(1, 2, &[Word("IFEQ"), COMPARED])])
        .against(NEWER),
    row("SET", &[Key(Str), COMPARED, One(COMPARISON), Some(SET_OPTIONS)]).against(REDIS_8).weight(20),
    row("SET", &[Key(Str), COMPARED, Some(SET_OPTIONS), Some(COMPARISON)]).against(REDIS_8),
    row("DELIFEQ", &[Key(Str), COMPARED]).against(VALKEY_9),
    row("DELEX", &[Key(Str), Some(COMPARISON)]).against(REDIS_8).weight(20),
    row("DIGEST", &[Key(Str)]).against(REDIS_8),
    row(
        "MSETEX",
        &[
            Counted(&[Key(Str), Value]),
            Some(SET_OPTIONS),
            Opt(&[Some(&[&[One(TIME)], &[Word("NX")], &[Word("IFEQ"), COMPARED]])]),
        ],
    )
    .against(NEWER)
    .weight(20),
    row(
        "INCREX",
        &[
            Key(Str),
            Some(&[
                &[Word("BYINT"), Int],
                &[Word("LBOUND"), Int],
                &[Word("UBOUND"), Int],
                &[Word("SATURATE")],
            ]),
            Some(INCREX_TIME),
        ],
    )
    .against(REDIS_8)
    .weight(30),
    row(
        "INCREX",
        &[
            Key(Str),
            Some(INCREX_TIME),
            Some(&[&[Word("LBOUND"), Float], &[Word("UBOUND"), Float], &[Word("SATURATE")]]),
            Word("BYFLOAT"),
            Float,
        ],
    )
    .against(REDIS_8)
    .weight(20),
];

pub const BITMAP: &[Row] =
    &[row("BITOP", &[Of(&["DIFF", "DIFF1", "ANDOR", "ONE", "one"]), Key(Bits), Many(1, 4, &[Key(Bits)])])
        .against(REDIS_8)
        .weight(30)];

pub const KEY: &[Row] = &[
    row("HSETEX", &[Key(Hash), Word("EX"), Seconds, Word("FIELDS"), Counted(&[FIELD, Value])]).against(NEWER),
    row("WAITAOF", &[Of(&["0", "0", "1", "2", "x"]), Of(&["0", "0", "-1", "x"]), Of(&["1", "-1", "x"])])
        .against(NEWER)
        .weight(2)
        .sound(),
];

/// There are few fields, so that commands often find those that expire.
const FIELD: Arg = Of(&["a", "b", "c", "1", ""]);
const FIELDS: Arg = All(&[Word("FIELDS"), Counted(&[FIELD])]);
const PAIRS: Arg = All(&[Word("FIELDS"), Counted(&[FIELD, Value])]);
const HGETEX_OPTIONS: Arg = Some(&[&[One(TIME)], &[One(TIME)], &[Word("PERSIST")]]);
const HSETEX_OPTIONS: Arg =
    Some(&[&[One(TIME)], &[One(TIME)], &[Word("KEEPTTL")], &[Of(&["FNX", "FXX"])], &[Word("FXX")]]);

pub const HASH: &[Row] = &[
    row("HSET", &[Key(Hash), Many(1, 4, &[FIELD, Value])]).against(NEWER).weight(30),
    row("HEXPIRE", &[Key(Hash), Seconds, Some(EXPIRE_IF), FIELDS]).against(NEWER).weight(20),
    row("HEXPIRE", &[Key(Hash), Seconds, FIELDS, Some(EXPIRE_IF)]).against(REDIS_8),
    row("HPEXPIRE", &[Key(Hash), Millis, Some(EXPIRE_IF), FIELDS]).against(NEWER),
    row("HEXPIREAT", &[Key(Hash), Instant, Some(EXPIRE_IF), FIELDS]).against(NEWER),
    row("HPEXPIREAT", &[Key(Hash), InstantMs, Some(EXPIRE_IF), FIELDS]).against(NEWER),
    row("HPERSIST", &[Key(Hash), FIELDS]).against(NEWER),
    row("HTTL", &[Key(Hash), FIELDS]).against(NEWER).reply(Reply::Near(1)),
    row("HPTTL", &[Key(Hash), FIELDS]).against(NEWER).reply(Reply::Near(1000)),
    row("HEXPIRETIME", &[Key(Hash), FIELDS]).against(NEWER).reply(Reply::Near(1)),
    row("HPEXPIRETIME", &[Key(Hash), FIELDS]).against(NEWER).reply(Reply::Near(1000)),
    row("HGETDEL", &[Key(Hash), FIELDS]).against(NEWER),
    row("HGETEX", &[Key(Hash), HGETEX_OPTIONS, FIELDS]).against(NEWER).weight(20),
    row("HGETEX", &[Key(Hash), FIELDS, HGETEX_OPTIONS]).against(REDIS_8),
    row("HSETEX", &[Key(Hash), HSETEX_OPTIONS, PAIRS]).against(NEWER).weight(30),
    row("HSETEX", &[Key(Hash), PAIRS, HSETEX_OPTIONS]).against(REDIS_8),
    row("HSETEX", &[Key(Hash), Many(1, 2, &[Of(&["NX", "XX"])]), HSETEX_OPTIONS, PAIRS]).against(VALKEY_9),
    row("HSCAN", &[Key(Hash), Word("0"), Word("NOVALUES"), Opt(&[Word("MATCH"), MemberGlob])])
        .against(NEWER)
        .reply(Reply::Scan(2))
        .sound(),
];

const COUNTED: Arg = All(&[Opt(&[Word("WEIGHTS"), Many(1, 3, &[Score])]), Word("AGGREGATE"), Word("COUNT")]);

pub const SORTED_SET: &[Row] = &[
    row("ZRANK", &[Key(Zset), Member, Word("WITHSCORE")]).against(NEWER),
    row("ZREVRANK", &[Key(Zset), Member, Word("WITHSCORE")]).against(NEWER),
    row("ZSCAN", &[Key(Zset), Word("0"), Word("NOSCORES"), Opt(&[Word("MATCH"), MemberGlob])])
        .against(VALKEY_9)
        .reply(Reply::Scan(2))
        .sound(),
    row("ZUNION", &[Keys(Zset), COUNTED, Word("WITHSCORES")]).against(REDIS_8),
    row("ZINTER", &[Keys(Zset), COUNTED, Word("WITHSCORES")]).against(REDIS_8),
    row("ZUNIONSTORE", &[Key(Zset), Keys(Set), COUNTED]).against(REDIS_8),
    row("ZINTERSTORE", &[Key(Zset), Keys(Zset), COUNTED]).against(REDIS_8),
];

const CORNER: Arg = All(&[Longitude, Latitude]);
const POLYGON: Arg = All(&[
    Word("BYPOLYGON"),
    One(&[
        &[Word("3"), CORNER, CORNER, CORNER],
        &[Word("4"), CORNER, CORNER, CORNER, CORNER],
        &[Counted(&[CORNER])],
    ]),
]);

pub const GEO: &[Row] = &[
    row("GEOSEARCH", &[Key(Geo), POLYGON, Some(FOUND)]).against(VALKEY_9).reply(Reply::Unordered).weight(20),
    row("GEOSEARCHSTORE", &[Key(Geo), Key(Geo), POLYGON, Opt(&[Word("STOREDIST")])]).against(VALKEY_9),
];

/// The stream that most rows here use, with ids that ascend slowly, so that its entries are often pending.
const BUSY: Arg = One(&[&[Of(&["x1"])], &[Of(&["x1"])], &[Key(Stream)]]);
const IDS: Arg =
    All(&[Word("IDS"), Counted(&[Of(&["30-0", "30-1", "30-2", "30-3", "30-4", "30", "31", "x"])])]);
const REFERENCES: Arg = Of(&["KEEPREF", "DELREF", "ACKED", "acked"]);
const PRODUCER: Arg = Of(&["p", "p", "q", ""]);
const MESSAGE: Arg =
    One(&[&[Word("IDMP"), PRODUCER, Of(&["1", "2", "3", ""])], &[Word("IDMPAUTO"), PRODUCER]]);

/// The ids in this stream depend on the time, so no other row reads it.
pub const TIMED_KEY: &str = "timed";
const TIMED: Arg = Of(&[TIMED_KEY]);

pub const STREAM: &[Row] = &[
    row("XADD", &[BUSY, Word("30-*"), Member, Value]).against(NEWER).weight(60),
    row("XGROUP CREATE", &[BUSY, GROUP, Word("0"), Word("MKSTREAM")]).against(NEWER).weight(30),
    row(
        "XREADGROUP",
        &[Word("GROUP"), GROUP, CONSUMER, Word("COUNT"), Size, Word("STREAMS"), BUSY, Word(">")],
    )
    .against(NEWER)
    .weight(40),
    row("XREAD", &[Opt(&[Word("COUNT"), Count]), Word("STREAMS"), Key(Stream), Word("+")]).against(NEWER),
    row("XADD", &[BUSY, Many(1, 2, &[REFERENCES]), Opt(&[One(TRIM)]), Word("30-*"), Member, Value])
        .against(REDIS_8),
    row("XTRIM", &[BUSY, One(TRIM), REFERENCES]).against(REDIS_8).weight(15),
    row("XTRIM", &[BUSY, REFERENCES, Word("MINID"), Opt(&[Word("~")]), Of(&["30-1", "30-3", "31"])])
        .against(REDIS_8),
    row("XDELEX", &[BUSY, Opt(&[REFERENCES]), IDS, Some(&[&[REFERENCES]])]).against(REDIS_8).weight(20),
    row("XACKDEL", &[BUSY, GROUP, Opt(&[REFERENCES]), IDS, Some(&[&[REFERENCES]])])
        .against(REDIS_8)
        .weight(20),
    row(
        "XNACK",
        &[
            BUSY,
            GROUP,
            Of(&["SILENT", "FAIL", "fail", "FATAL", "X"]),
            IDS,
            Some(&[&[Word("RETRYCOUNT"), Count], &[Word("FORCE")]]),
        ],
    )
    .against(REDIS_8)
    .weight(30),
    // Which entries have been idle for longest depends on the time, but not for those that were given back.
    row(
        "XREADGROUP",
        &[
            Word("GROUP"),
            GROUP,
            CONSUMER,
            Word("CLAIM"),
            Of(&["1000000000000", "1000000000000", "1000000000000", "-1", "x"]),
            Some(&[&[Word("COUNT"), Count], &[Word("NOACK")]]),
            Word("STREAMS"),
            BUSY,
            Of(&[">", ">", ">", "0"]),
        ],
    )
    .against(REDIS_8)
    .reply(Reply::Near(1000))
    .weight(30)
    .sound(),
    row("XADD", &[BUSY, Many(1, 2, &[MESSAGE]), Of(&["*", "*", "30-*"]), Member, Value])
        .against(REDIS_8)
        .reply(Reply::Shape)
        .chooses()
        .weight(2),
    row(
        "XCFGSET",
        &[
            Key(Stream),
            Some(&[
                &[Word("IDMP-DURATION"), Int],
                &[Word("IDMP-MAXSIZE"), Int],
                &[Word("IDMP-MAXSIZE"), Size],
            ]),
        ],
    )
    .against(REDIS_8),
];

/// A family of its own, in which the length of the stream shows which messages were taken for new ones.
pub const IDEMPOTENT: &[Row] = &[
    row("XADD", &[TIMED, MESSAGE, Word("*"), Many(1, 2, &[Of(&["a", "b"]), Of(&["1", "2"])])])
        .against(REDIS_8)
        .reply(Reply::Shape)
        .weight(40)
        .sound(),
    row("XCFGSET", &[TIMED, Word("IDMP-MAXSIZE"), Of(&["1", "2", "100"])]).against(REDIS_8).weight(3),
    row("XTRIM", &[TIMED, Word("MAXLEN"), Size]).against(REDIS_8).weight(2),
    row("XLEN", &[TIMED]).against(REDIS_8).weight(20),
];

const LAGGING: Arg = Of(&["x1"]);
const NEAR_ID: Arg = Of(&["0", "30-0", "30-1", "30-2", "30-3", "30-4", "30-6", "30-9"]);
const GROUP_START: Arg = All(&[
    One(&[&[NEAR_ID], &[NEAR_ID], &[Word("$")]]),
    Opt(&[Word("ENTRIESREAD"), Of(&["-1", "0", "2", "5", "50"])]),
]);

/// A family of its own, in which one short stream loses entries before, at and after the positions of its groups.
pub const LAG: &[Row] = &[
    row("XADD", &[LAGGING, Word("30-*"), Member, Value]).against(REDIS_8).weight(60),
    row("XGROUP CREATE", &[LAGGING, GROUP, GROUP_START, Word("MKSTREAM")]).against(REDIS_8).weight(20),
    row("XGROUP SETID", &[LAGGING, GROUP, GROUP_START]).against(REDIS_8),
    row(
        "XREADGROUP",
        &[
            Word("GROUP"),
            GROUP,
            CONSUMER,
            Word("COUNT"),
            Of(&["1", "2"]),
            Word("STREAMS"),
            LAGGING,
            Word(">"),
        ],
    )
    .against(REDIS_8)
    .weight(30),
    row("XTRIM", &[LAGGING, Word("MAXLEN"), Of(&["0", "1", "3"]), Opt(&[REFERENCES])]).against(REDIS_8),
    row("XDEL", &[LAGGING, NEAR_ID]).against(REDIS_8),
    row(
        "XSETID",
        &[LAGGING, NEAR_ID, Some(&[&[Word("ENTRIESADDED"), Size], &[Word("MAXDELETEDID"), NEAR_ID]])],
    )
    .against(REDIS_8),
    row("XINFO GROUPS", &[LAGGING]).against(REDIS_8).weight(40),
    row("XINFO STREAM", &[LAGGING, Word("FULL")]).against(REDIS_8).reply(Reply::Near(2000)).sound(),
];
