//! Compares the replies to COMMAND, which proxies and cluster clients use for routing.

use std::collections::BTreeMap;
use std::io;

use shoal_testkit::{Server, Value};

/// The fields of a command's row that are compared, by index.
pub const PARTS: &[(usize, &str)] = &[
    (1, "arity"),
    (2, "flags"),
    (3, "first key"),
    (4, "last key"),
    (5, "step"),
    (6, "categories"),
    (8, "key specifications"),
];

/// The tips, which versions change too often to compare them with any but the latest.
pub const TIPS: &[(usize, &str)] = &[(7, "tips")];

/// Intended differences, most of them from 7.0 to follow later versions: the command, the field and the reason.
const KNOWN: &[(&str, &str, &str)] = &[
    ("acl|load", "tips", "each node has a file of its own"),
    ("cluster|syncslots", "tips", "it is always refused"),
    ("msetex", "tips", "NX and XX hold for all its keys, unless a client splits it"),
    ("cluster|failover", "flags", "its answer waits for other nodes, which no transaction or script can"),
    ("cluster|flushslot", "flags", "it is always refused, and so writes nothing"),
    ("cluster|flushslot", "categories", "it is always refused, and so writes nothing"),
    ("cluster|forget", "arity", "it takes FORCE, for where most voters are gone"),
    ("cluster|forget", "flags", "its answer waits for other nodes, which no transaction or script can"),
    ("blmove", "flags", "7.2 lets scripts call what waits"),
    ("blpop", "flags", "7.2 lets scripts call what waits"),
    ("brpop", "flags", "7.2 lets scripts call what waits"),
    ("brpoplpush", "flags", "7.2 lets scripts call what waits"),
    ("bzpopmax", "flags", "7.2 lets scripts call what waits"),
    ("bzpopmin", "flags", "7.2 lets scripts call what waits"),
    ("client|caching", "flags", "Valkey 9 allows it while a script overruns its time"),
    ("client|getname", "flags", "Valkey 9 allows it while a script overruns its time"),
    ("client|getredir", "flags", "Valkey 9 allows it while a script overruns its time"),
    ("client|id", "flags", "Valkey 9 allows it while a script overruns its time"),
    ("client|no-evict", "flags", "Valkey 9 allows it while a script overruns its time"),
    (
        "client|reply",
        "flags",
        "Valkey 9 allows it while a script overruns its time, and not in a transaction",
    ),
    ("client|setname", "flags", "Valkey 9 allows it while a script overruns its time"),
    ("command|getkeys", "arity", "7.2 takes a command without arguments and says that it has no keys"),
    (
        "command|getkeysandflags",
        "arity",
        "7.2 takes a command without arguments and says that it has no keys",
    ),
    ("monitor", "arity", "it takes EACH, for all nodes"),
    ("multi", "flags", "Valkey 8 ends the transaction in which it is sent"),
    ("select", "flags", "Valkey 9 allows it while a script overruns its time"),
    ("wait", "flags", "7.2 says that it blocks"),
    ("wait", "categories", "7.2 says that it blocks"),
    ("watch", "flags", "Valkey 8 ends the transaction in which it is sent"),
    ("zrank", "arity", "7.2 takes WITHSCORE"),
    ("zrevrank", "arity", "7.2 takes WITHSCORE"),
];

/// The `parts` in which `subject` differs from all `references` that have the command, one line each.
pub fn compare(references: &[Server], subject: &Server, parts: &[(usize, &str)]) -> io::Result<Vec<String>> {
    let references = references.iter().map(rows).collect::<io::Result<Vec<_>>>()?;
    let mut differences = Vec::new();
    for (name, ours) in &rows(subject)? {
        for (place, part) in parts {
            let ours = ours.get(*place);
            let theirs: Vec<_> =
                references.iter().filter_map(|rows| Some(rows.get(name)?.get(*place))).collect();
            let known = KNOWN.iter().any(|(command, of, _)| command == name && of == part);
            if !theirs.is_empty() && !theirs.contains(&ours) && !known {
                let show = |value: Option<&Value>| value.map_or("nothing".into(), Value::to_string);
                differences.push(format!("{name}: {part}: {} instead of {}", show(ours), show(theirs[0])));
            }
        }
    }
    Ok(differences)
}

/// The rows by name, with subcommands as `config|get`.
fn rows(server: &Server) -> io::Result<BTreeMap<String, Vec<Value>>> {
    let reply = server.connect().line("COMMAND")?;
    let mut rows = BTreeMap::new();
    let mut left: Vec<&Value> = reply.items().iter().collect();
    while let Some(row) = left.pop() {
        let parts: Vec<Value> = row.items().iter().map(sorted).collect();
        left.extend(row.items().get(9).map_or(&[][..], Value::items));
        if let Some(name) = parts.first().and_then(Value::text) {
            rows.insert(String::from_utf8_lossy(name).to_lowercase(), parts);
        }
    }
    Ok(rows)
}

/// Sorts lists of words, and removes the notes of key specifications.
fn sorted(part: &Value) -> Value {
    let Value::Array(items) = part else { return part.clone() };
    if items.iter().all(|w| matches!(w, Value::Simple(_) | Value::Bulk(_))) {
        let mut words = items.clone();
        words.sort();
        return Value::Array(words);
    }
    let without_notes = |spec: &Value| match spec.items() {
        [Value::Bulk(notes), _, rest @ ..] if notes == b"notes" => Value::Array(rest.to_vec()),
        _ => spec.clone(),
    };
    Value::Array(items.iter().map(without_notes).collect())
}
