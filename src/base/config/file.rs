//! Parses configuration files.
//!
//! A file consists of lines of words with Redis's quoting. `#` starts a comment line. A later line overrides
//! an earlier one, except that `save`, `cache` and `client-output-buffer-limit` accumulate, as does `join` within one
//! file. `include` reads another file at that point. The first invalid line ends the parsing with an error that shows its position, its
//! text and what was expected. The directives on the command line are passed to [`apply`] as well, one per
//! line. A line that begins with a dash holds options of memcached.
//!
//! This file refers to directives by name only if they have no row in the table, because they have no value
//! to get or set.

use std::path::{Path, PathBuf};

use super::complaint::{self, bad};
use super::encoding::{self, to_bytes, to_path, to_text};
use super::table::Id;
use super::{Config, id, memcached, modules, secrets, substitute};
use crate::error::{Error, Place};
use crate::ordered::ColdSort;
use crate::text::glob::glob_match;
use crate::text::words;

/// A greater nesting depth of includes indicates a cycle.
const MAX_INCLUDE_DEPTH: usize = 16;

/// Directives of older servers that are ignored.
const IGNORED: [&str; 3] = ["list-max-ziplist-entries", "list-max-ziplist-value", "lua-replicate-commands"];

/// Directives that have no row in the table.
const NOT_ROWS: [&str; 5] = ["user", "include", "rename-command", "loadmodule", "sentinel"];

const LATE_COMMENT: &str = "a comment must be on a line of its own";

/// Reads a file into a configuration and stores its path there.
pub(super) fn load(config: &mut Config, path: &Path) -> Result<(), Error> {
    config.file =
        Some(std::path::absolute(path).map_err(|source| Error::Read { path: path.into(), source })?);
    let text = encoding::read(path).map_err(|source| Error::Read { path: path.into(), source })?;
    load_text(config, path, &text, 0)?;
    config.named_later.fill(false);
    Ok(())
}

/// Reads configuration lines from the standard input.
pub(super) fn load_standard_input(config: &mut Config, text: &[u8]) -> Result<(), Error> {
    load_lines(config, text, 0, |line| Place::StandardInput { line })
}

/// Parses the decoded text of a configuration file.
pub(super) fn load_text(config: &mut Config, path: &Path, text: &[u8], depth: usize) -> Result<(), Error> {
    load_lines(config, text, depth, |line| Place::File { path: path.into(), line })
}

fn load_lines(
    config: &mut Config,
    text: &[u8],
    depth: usize,
    place: impl Fn(usize) -> Place,
) -> Result<(), Error> {
    config.damage.note(text);
    for (number, line) in text.split(|&b| b == b'\n').enumerate() {
        let line = line.trim_ascii();
        if line.is_empty() || line[0] == b'#' {
            continue;
        }
        let place = place(number + 1);
        if line[0] == b'-' {
            memcached::apply_line(config, &place, &to_text(line))?;
        } else {
            apply(config, &place, &words_of(&place, line)?, depth)?;
        }
    }
    Ok(())
}

/// Applies one directive, given its name and arguments. `depth` is the nesting depth of includes.
pub(super) fn apply(config: &mut Config, place: &Place, words: &[String], depth: usize) -> Result<(), Error> {
    let Some((name, given)) = words.split_first() else { return Ok(()) };
    config.origins.note_directive(place, words);
    if let Some(id) = Id::find(name) {
        let all = if id == id::JOIN { &with_earlier_members(config, place, given) } else { given };
        return assign(config, id, all).map_err(|reason| {
            if given.iter().skip(1).any(|word| begins_comment(id, word)) {
                return bad(place, words, LATE_COMMENT, "");
            }
            let (reason, expected) = (String::from(reason), id.row().kind.expected());
            // The reason for an invalid word may already list all valid ones.
            let is_named = expected.split_once(" of ").is_some_and(|(_, all)| reason.ends_with(all));
            let is_complete = is_named || super::optional::is_reason(&reason);
            bad(place, words, reason, if is_complete { "" } else { &expected })
        });
    }
    let refuse = |reason: &str, expected: &str| Err(bad(place, words, reason, expected));
    match name.to_ascii_lowercase().as_str() {
        // A name has no spaces, so this is a whole line in one argument.
        "user" if given.len() == 1 && given[0].trim_ascii().contains(' ') => {
            config.users.push(given[0].split_ascii_whitespace().map(to_bytes).collect());
        }
        "user" if !given.is_empty() => {
            config.users.push(given.iter().map(|word| to_bytes(word)).collect());
        }
        "rename-command" if given.len() == 2 => {
            let (old, new) = (given[0].to_ascii_lowercase(), given[1].to_ascii_lowercase());
            // A renamed command may be renamed again.
            match config.renamed.iter_mut().find(|(_, name)| *name == old && !old.is_empty()) {
                Some((_, name)) => *name = new,
                None => config.renamed.push((old, new)),
            }
        }
        "include" if given.len() == 1 => {
            if depth == MAX_INCLUDE_DEPTH {
                return refuse("files include one another in a circle", "");
            }
            for path in included(&given[0]) {
                let text = encoding::read(&path).map_err(|error| Error::Read {
                    // A relative path starts at the working directory, which the user may not expect.
                    path: std::path::absolute(&path).unwrap_or_else(|_| path.clone()),
                    source: std::io::Error::new(error.kind(), format!("{error}; it is included by {place}")),
                })?;
                load_text(config, &path, &text, depth + 1)?;
            }
        }
        "loadmodule" if let [path, arguments @ ..] = given => {
            return modules::load(config, path, arguments).or_else(|reason| refuse(&reason, ""));
        }
        "user" | "include" | "rename-command" | "loadmodule" => {
            return refuse("wrong number of arguments", "");
        }
        name if let Some(id) = secrets::read_by(name) => {
            let [path] = given else { return refuse("wrong number of arguments", "the path of a file") };
            return secrets::read(config, id, &to_path(path)).or_else(|reason| refuse(&reason, ""));
        }
        "sentinel" => {
            return refuse(
                "every node acts as a sentinel: remove this line, and set sentinel-master-names if the name is not mymaster",
                "",
            );
        }
        ignored if IGNORED.contains(&ignored) && given.len() == 1 => {}
        name if modules::is_directive(name) && !given.is_empty() => {
            modules::check_ignored(name, &given[0]).or_else(|reason| refuse(reason, ""))?;
            config.ignored.push(name.escape_debug().to_string())
        }
        _ => return Err(complaint::unknown(place, words)),
    }
    Ok(())
}

/// The words of a `join` at `place`, after those of the earlier ones in the same file or command line.
fn with_earlier_members(config: &mut Config, place: &Place, given: &[String]) -> Vec<String> {
    let goes_on = match (config.last_join.replace(place.clone()), place) {
        (Some(Place::File { path: earlier, line: before }), Place::File { path, line }) => {
            earlier == *path && before < *line
        }
        (Some(Place::StandardInput { .. }), Place::StandardInput { .. })
        | (Some(Place::CommandLine), Place::CommandLine) => true,
        _ => false,
    };
    let earlier = config.text(id::JOIN);
    let is_kept = goes_on && !earlier.is_empty() && given.iter().any(|word| !word.is_empty());
    is_kept.then(|| earlier.to_string()).into_iter().chain(given.iter().cloned()).collect()
}

/// Whether a line may begin with this name.
pub(super) fn is_directive(name: &str) -> bool {
    Id::find(name).is_some()
        || modules::is_directive(name)
        || secrets::read_by(name).is_some()
        || NOT_ROWS.iter().chain(&IGNORED).any(|known| known.eq_ignore_ascii_case(name))
}

/// Splits a line into words, as text.
pub(super) fn words_of(place: &Place, line: &[u8]) -> Result<Vec<String>, Error> {
    let Some(words) = words::split(line) else {
        let shown: Vec<String> = to_text(line).split_ascii_whitespace().map(String::from).collect();
        return Err(bad(place, &shown, "unbalanced quotes in configuration line", ""));
    };
    Ok(words.iter().map(|word| to_text(word)).collect())
}

/// Whether a word in the value of a directive seems to begin a comment. A message must not tell how a password begins.
fn begins_comment(id: Id, word: &str) -> bool {
    word == "#" || word.starts_with('#') && !id.row().sensitive
}

/// Sets a directive to the words of a line.
pub(super) fn assign(config: &mut Config, id: Id, given: &[String]) -> Result<(), super::Reason> {
    if given.is_empty() && id != id::SAVE {
        return Err("wrong number of arguments".into());
    }
    let mut words = match given {
        // `save "900 1"` is the same as `save 900 1`, so that a single shell argument can contain all words.
        [one] if id.row().kind.takes_words() && !one.is_empty() => {
            let split = words::split(&to_bytes(one)).ok_or("unbalanced quotes in configuration line")?;
            split.iter().map(|word| to_text(word)).collect()
        }
        _ => given.to_vec(),
    };
    // These take any word, so each word of a comment would be another address or name.
    if [id::BIND, id::ADMIN_HOSTS, id::SENTINEL_MASTER_NAMES].contains(&id)
        && words.iter().any(|word| begins_comment(id, word))
    {
        return Err(LATE_COMMENT.into());
    }
    // The lines add up, but the first replaces the default.
    if id == id::SAVE && config.is_named(id) && !given.is_empty() && words != [""] {
        let so_far = config.text(id::SAVE);
        words.splice(0..0, so_far.split_ascii_whitespace().map(String::from));
    }
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    if id == id::CACHE && words != [""] {
        let mut caches = config.named_caches();
        caches.extend(&words)?;
        config.caches.push(words.iter().map(ToString::to_string).collect());
        return config.assign(id, &[&caches.to_string()]);
    }
    config.assign(id, &words).or_else(|reason| {
        let given = words.join(" ");
        let nearest = substitute::nearest(id, &given).ok_or(reason)?;
        config.assign(id, &[&nearest])?;
        config.ignored.push(format!("{} {given} (taken as {nearest:?})", id.name()));
        Ok(())
    })
}

/// The files that an `include` refers to: without wildcards, the named file, whether it exists or not; with
/// wildcards, all matching files in sorted order, possibly none.
fn included(pattern: &str) -> Vec<PathBuf> {
    if !pattern.contains(['*', '?', '[']) {
        return vec![to_path(pattern)];
    }
    let mut paths = vec![PathBuf::from(if pattern.starts_with('/') { "/" } else { "" })];
    for part in pattern.split('/').filter(|part| !part.is_empty()) {
        if !part.contains(['*', '?', '[']) {
            paths.iter_mut().for_each(|path| path.push(to_path(part)));
            continue;
        }
        let mut matches = Vec::new();
        for path in paths {
            let here = if path.as_os_str().is_empty() { Path::new(".") } else { &path };
            // A missing directory contains no matching files.
            for entry in std::fs::read_dir(here).into_iter().flatten().flatten() {
                let name = entry.file_name();
                let bytes = name.as_encoded_bytes();
                if glob_match(&to_bytes(part), bytes, false)
                    && (!bytes.starts_with(b".") || part.starts_with('.'))
                {
                    matches.push(path.join(&name));
                }
            }
        }
        matches.cold_sort();
        paths = matches;
    }
    paths.retain(|path| path.exists());
    paths
}
