//! Checks architectural rules that the compiler does not: the dependencies between modules, and which of them
//! may access the outside world.
//!
//! The rules are two tables, and the sources are read as text. Comments and items marked `#[cfg(test)]` are ignored.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

/// The layers from the lowest to the highest. Each may use those before it.
const LAYERS: &[&str] = &[
    "text",
    "tls",
    "cluster",
    "store",
    "script",
    "state",
    "engine",
    "command",
    "worker",
    "transaction",
    "regions",
    "transport",
    "client",
    "upstream",
    "broadcast",
    "replication",
    "routing",
    "persistence",
    "export",
    "connection",
    "server",
    "membership",
    "import",
    "cache",
    "admin",
    "node",
    "local",
    "tools",
    "internals",
    "main",
];

/// The one file that uses a layer above its own, and that layer: scripts and transactions run commands, so the engine
/// needs the list of them.
const EXCEPTION: (&str, &str) = ("src/engine/table.rs", "command");

/// The layers that have sockets and timers.
const OUTER: &[&str] = &[
    "transport/",
    "client/",
    "upstream/",
    "import/",
    "broadcast/",
    "replication/",
    "routing/",
    "persistence/",
    "export/",
    "connection/",
    "server/",
    "membership/",
    "cache/",
    "admin/",
    "node/",
    "local/",
    "tools/",
];

/// The parts of those that the simulation runs, and which therefore have neither.
const PURE: &[&str] = &["replication/reconciler", "replication/follower.rs", "routing/dedup.rs"];

/// Modules that every layer above `text` may use; they may use `text` and each other.
const EVERYWHERE: &[&str] = &["config", "error", "memory", "ordered", "os", "process"];

/// Identifiers that access the outside world, and the files or directories under `src` that may use them. `OUTER`
/// stands for the layers of that name.
const REACH: &[(&str, &[&str])] = &[
    // Channels and signals need no async runtime.
    (
        "tokio::",
        &[
            "cluster/link",
            "cluster/consensus",
            "state/sync/",
            "os/",
            "tls/",
            "worker/",
            "transaction/attempt/commit.rs",
            "transaction/participant.rs",
            "regions/mod.rs",
            "OUTER",
            "main.rs",
        ],
    ),
    // The function of that name there builds faster.
    ("task::spawn_local", &["worker/tasks.rs"]),
    ("TcpStream", &["cluster/link", "os/", "OUTER"]),
    ("TcpListener", &["cluster/link", "os/", "OUTER"]),
    // Determines the local address of the route to another node.
    ("UdpSocket", &["membership/joining.rs"]),
    ("LocalListener", &["os/", "OUTER"]),
    // The configuration is a file, and the process and its machine are described by files.
    ("std::fs", &["cluster/consensus", "config/", "os/", "memory.rs", "OUTER", "main.rs"]),
    // The clock is read once per batch of commands.
    (
        "Instant::now",
        &[
            "cluster/link",
            "cluster/consensus",
            "worker/",
            "OUTER",
            "os/",
            "state/mod.rs",
            "state/keyspace/evict/removal.rs",
            "state/sync/queue.rs",
            "engine/run/blocking.rs",
            "transaction/participant/watch.rs",
        ],
    ),
    // The system's clock may be wrong, so only the lines of the log and the times of files show it.
    ("SystemTime::now", &["state/time.rs", "node/log/", "local/holder.rs"]),
    ("std::process::exit", &["main.rs", "node/service.rs"]),
    ("println!", &["main.rs", "script/build.rs"]),
];

/// Identifiers that exist only on some systems, or test for one.
const OF_A_SYSTEM: &[&str] = &[
    "libc::",
    "use libc",
    "windows_sys",
    "std::os",
    "os::unix",
    "os::windows",
    "os::fd",
    "signal::unix",
    "signal::windows",
    "UnixStream",
    "UnixListener",
    "UnixDatagram",
    "consts::OS",
    "target_os",
    "target_family",
    "target_env",
    "target_vendor",
    "\"/proc/",
    "\"/sys/",
];

/// Identifiers that the protocol crate must not use, because it handles only bytes.
const BEYOND_PROTOCOL: &[&str] =
    &["tokio", "std::net", "std::fs", "std::time", "std::thread", "shoal::", "SystemTime", "Instant"];

/// The files under `src` that may compare the names of commands: the table itself, and those that read what a Redis has
/// written, in whose formats these names have a meaning.
const KNOW_NAMES: &[&str] =
    &["engine/table.rs", "import/", "persistence/foreign.rs", "persistence/log/redis.rs"];

/// Words that must not remain in the code.
const LEFTOVERS: &[&str] = &["TODO", "FIXME", "XXX", "HACK", "allow(dead_code)", "allow(unused"];

#[test]
fn layers_know_only_those_below() {
    let mut wrong = Vec::new();
    for file in sources("src") {
        let module = file.module();
        let Some(layer) = module.first().map(String::as_str) else { continue };
        // In a crate of its own, `crate::` names no layer, and the compiler enforces the rule.
        if root().join("src").join(layer).join("Cargo.toml").exists() {
            continue;
        }
        for (line, known) in file.references() {
            if !may_know(layer, &known) && (&*file.name, &*known) != EXCEPTION {
                wrong.push(format!("{}:{line}: {layer} must not know {known}", file.name));
            }
        }
    }
    assert!(wrong.is_empty(), "\n{}", wrong.join("\n"));
}

fn may_know(layer: &str, known: &str) -> bool {
    let rank = |name: &str| LAYERS.iter().position(|l| *l == name);
    if layer == known {
        return true;
    }
    match (rank(layer), rank(known)) {
        (Some(layer), Some(known)) => known < layer,
        // `text` is the lowest module and may use no other.
        (Some(layer), None) => !EVERYWHERE.contains(&known) || layer > 0,
        (None, _) => known == "text" || EVERYWHERE.contains(&known) || !EVERYWHERE.contains(&layer),
    }
}

#[test]
fn every_module_has_its_place() {
    let known = |name: &String| LAYERS.contains(&name.as_str()) || EVERYWHERE.contains(&name.as_str());
    let strangers: Vec<String> =
        sources("src").iter().filter_map(|f| f.module().first().cloned()).filter(|m| !known(m)).collect();
    assert!(strangers.is_empty(), "name them in the tables of tests/kit/tests/tidy.rs: {strangers:?}");
}

#[test]
fn the_world_is_reached_from_few_places() {
    let mut wrong = Vec::new();
    for file in sources("src") {
        for (word, places) in REACH {
            let path = file.name.trim_start_matches("src/").trim_start_matches("base/");
            let is_in = |places: &[&str]| places.iter().any(|place| path.starts_with(place));
            if is_in(places) || (places.contains(&"OUTER") && is_in(OUTER) && !is_in(PURE)) {
                continue;
            }
            for (line, text) in file.code.iter().filter(|(_, text)| text.contains(word)) {
                wrong.push(format!("{}:{line}: {word} has no place here: {}", file.name, text.trim()));
            }
        }
    }
    assert!(wrong.is_empty(), "\n{}", wrong.join("\n"));
}

#[test]
fn only_one_module_knows_the_system() {
    let mut wrong = Vec::new();
    for file in sources("src").iter().filter(|file| !file.name.starts_with("src/base/os/")) {
        let lines = file.code.iter().filter(|(_, text)| names_system(text));
        wrong.extend(lines.map(|(line, text)| format!("{}:{line}: {}", file.name, text.trim())));
    }
    assert!(wrong.is_empty(), "move these to src/base/os:\n{}", wrong.join("\n"));
}

fn names_system(line: &str) -> bool {
    let mut words = line.split(|c: char| !c.is_alphanumeric() && c != '_');
    let tests_family = line.contains("cfg") && words.any(|word| word == "unix" || word == "windows");
    tests_family || OF_A_SYSTEM.iter().any(|word| line.contains(word))
}

#[test]
fn systems_are_found_however_they_are_named() {
    for line in
        ["#[cfg(not(unix))]", "if cfg!(any(test, windows)) {", "use std::{io, os::fd::AsFd};", "libc::fork()"]
    {
        assert!(names_system(line), "{line}");
    }
    assert!(!names_system("bytes.windows(2)") && !names_system("unix::listen(config, path)"));
}

/// All else asks a command's row, so that a new command needs nothing but that.
#[test]
fn nothing_decides_by_the_name_of_a_command() {
    let mut wrong = Vec::new();
    for file in sources("src") {
        if !KNOW_NAMES
            .iter()
            .any(|place| file.name.trim_start_matches("src/").trim_start_matches("base/").starts_with(place))
        {
            let lines = file.code.iter().filter(|(_, text)| compares_name(text));
            wrong.extend(lines.map(|(line, text)| format!("{}:{line}: {}", file.name, text.trim())));
        }
    }
    assert!(wrong.is_empty(), "\n{}", wrong.join("\n"));
}

fn compares_name(line: &str) -> bool {
    const BEFORE: [&str; 5] = ["match ", "matches!(", "contains(&", "== ", "!= "];
    const AFTER: [&str; 7] = [" ==", " !=", ".starts_with", ".ends_with", ".contains", ".split", ".eq"];
    line.match_indices("command.name").any(|(at, name)| {
        let before = line[..at].trim_end_matches(|c: char| c.is_alphanumeric() || c == '.');
        let after = &line[at + name.len()..];
        !after.starts_with(char::is_alphabetic)
            && (BEFORE.iter().any(|word| before.ends_with(word))
                || AFTER.iter().any(|word| after.starts_with(word)))
    })
}

#[test]
fn comparisons_of_names_are_found_however_they_are_written() {
    for line in [
        "row.command.name == x",
        "match cx.command.name {",
        "ALL.contains(&command.name)",
        "command.name.ends_with(x)",
    ] {
        assert!(compares_name(line), "{line}");
    }
    assert!(
        !compares_name("wrong_arity(cx.command.name)")
            && !compares_name("match command.named_databases(args) {")
    );
}

#[test]
fn the_protocol_crate_knows_bytes_only() {
    let mut wrong = Vec::new();
    for file in sources("protocol/src") {
        for word in BEYOND_PROTOCOL {
            for (line, _) in file.code.iter().filter(|(_, text)| text.contains(word)) {
                wrong.push(format!("{}:{line}: {word}", file.name));
            }
        }
    }
    assert!(wrong.is_empty(), "\n{}", wrong.join("\n"));
}

#[test]
fn files_open_with_what_they_are_for() {
    let mut wrong = Vec::new();
    for directory in ["src", "protocol/src", "tests", "benches"] {
        for file in sources(directory) {
            // A separate file with the tests of a module needs no introduction.
            if !file.text.starts_with("//!") && !file.name.ends_with("/tests.rs") {
                wrong.push(format!("{} does not open with //!", file.name));
            }
            let this = file.name == "tests/kit/tests/tidy.rs";
            for (at, text) in file.text.lines().enumerate().filter(|_| !this) {
                if let Some(word) = LEFTOVERS.iter().find(|word| text.contains(**word)) {
                    wrong.push(format!("{}:{}: {word}", file.name, at + 1));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "\n{}", wrong.join("\n"));
}

#[test]
fn references_are_found_however_they_are_written() {
    let text = "use crate::{a::{b, c}, d};\nuse crate::e;\nfn f() { crate::g::h() }\n// crate::i\nuse super::j;\n\
                use super::super::k;\n#[cfg(test)]\nuse crate::l;\n";
    let file = Source::new("src/command/string.rs".into(), text.into());
    let found: Vec<String> = file.references().into_iter().map(|(_, name)| name).collect();
    assert_eq!(found, ["a", "d", "e", "g", "k"]);
}

/// A source file.
struct Source {
    /// The path relative to the root of the repository.
    name: String,
    text: String,
    /// The lines of code outside tests, by line number.
    code: BTreeMap<usize, String>,
}

impl Source {
    fn new(name: String, text: String) -> Source {
        let mut code = BTreeMap::new();
        let mut lines = text.lines().enumerate().peekable();
        while let Some((at, line)) = lines.next() {
            if line.trim_start().starts_with("#[cfg(test)]") {
                // In formatted code, the item to which the attribute applies ends at a line with the same
                // indentation: `}` or one that ends with `;`.
                let indent = &line[..line.len() - line.trim_start().len()];
                let ends = |line: &str| {
                    line.strip_prefix(indent).is_some_and(|rest| {
                        !rest.starts_with(' ') && (rest.starts_with('}') || rest.ends_with(';'))
                    })
                };
                lines.by_ref().find(|(_, line)| ends(line));
            } else if !line.trim_start().starts_with("//") {
                code.insert(at + 1, line.to_string());
            }
        }
        Source { name, text, code }
    }

    /// The module path of the file within its crate; empty for `lib.rs`.
    fn module(&self) -> Vec<String> {
        let path = self.name.trim_start_matches("src/").trim_start_matches("base/").trim_end_matches(".rs");
        let path = path.trim_end_matches("/mod");
        if path == "lib" { Vec::new() } else { path.split('/').map(String::from).collect() }
    }

    /// The top-level modules of the crate that the file refers to, with line numbers.
    fn references(&self) -> Vec<(usize, String)> {
        let up = "super::".repeat(self.module().len());
        let mut found = Vec::new();
        let code: String = self.code.iter().map(|(at, line)| format!("\u{1}{at}\u{2}{line}\n")).collect();
        for prefix in ["crate::", up.as_str()] {
            for (at, _) in code.match_indices(prefix) {
                let before = code[..at].chars().next_back();
                if before.is_some_and(|c| c.is_alphanumeric() || matches!(c, '_' | ':' | '$')) {
                    continue;
                }
                let number = code[..at].rsplit('\u{1}').next().and_then(|l| l.split('\u{2}').next());
                let number = number.and_then(|n| n.parse().ok()).unwrap_or(0);
                found.extend(names(&code[at + prefix.len()..]).into_iter().map(|name| (number, name)));
            }
        }
        found
    }
}

/// The first identifier of the path at the start of `text`, or of each path in a group.
fn names(text: &str) -> Vec<String> {
    let ident =
        |text: &str| text.chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect::<String>();
    let Some(group) = text.strip_prefix('{') else { return vec![ident(text)] };
    let (mut names, mut depth, mut fresh) = (Vec::new(), 0, true);
    for (at, c) in group.char_indices() {
        match c {
            '{' => depth += 1,
            '}' if depth == 0 => break,
            '}' => depth -= 1,
            ',' if depth == 0 => fresh = true,
            c if fresh && c.is_alphabetic() => {
                names.push(ident(&group[at..]));
                fresh = false;
            }
            _ => {}
        }
    }
    names
}

/// The root of the repository.
fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("this package is tests/kit")
}

/// The Rust sources under `directory`, including the packages of benchmarks and tests.
fn sources(directory: &str) -> Vec<Source> {
    let root = root();
    let mut left = vec![root.join(directory)];
    let mut files = Vec::new();
    while let Some(directory) = left.pop() {
        let entries = fs::read_dir(&directory).unwrap_or_else(|e| panic!("{}: {e}", directory.display()));
        for path in entries.filter_map(|entry| Some(entry.ok()?.path())) {
            if path.ends_with("node_modules") || path.ends_with("target") {
                continue;
            }
            if path.is_dir() {
                left.push(path);
            } else if path.extension().is_some_and(|e| e == "rs") {
                files.push(path);
            }
        }
    }
    files.sort();
    files.iter().map(|path| read(root, path)).collect()
}

fn read(root: &Path, path: &PathBuf) -> Source {
    let name = path.strip_prefix(root).unwrap_or(path).to_string_lossy().into_owned();
    let text = fs::read_to_string(path).unwrap_or_else(|e| panic!("{name}: {e}"));
    // A file that contains only tests has no program code.
    if name.starts_with("src/") && (name.ends_with("/tests.rs") || name.contains("/tests/")) {
        Source { name, text, code: BTreeMap::new() }
    } else {
        Source::new(name, text)
    }
}
