//! Keeps the reference pages and the shell completions equal to the tables of commands and directives.
//!
//! These files are written by hand, except between a comment `generated: KIND PATTERN...` and a comment `end of generated`.
//! `SHOAL_WRITE_CONF=1 cargo test --test it setup::reference::the_generated` writes those parts. The patterns of a page say what
//! is Shoal's own, and `servers` checks that against Redis and Valkey.

mod links;
mod pages;
mod servers;
pub mod shells;

use std::fs;
use std::path::{Path, PathBuf};

const COMMANDS: &str = "docs/commands.md";
const DIRECTIVES: &str = "docs/directives.md";
const DIFFERENCES: &str = "docs/differences.md";
const PAGES: [&str; 3] = [COMMANDS, DIRECTIVES, DIFFERENCES];
const COMPLETIONS: [&str; 3] =
    ["conf/completions/shoal.bash", "conf/completions/shoal.zsh", "conf/completions/shoal.fish"];

#[test]
fn the_generated_parts_are_current() {
    for file in PAGES.into_iter().chain(COMPLETIONS) {
        let right = regenerate(&read(file));
        if std::env::var_os("SHOAL_WRITE_CONF").is_some() {
            fs::write(path(file), &right).expect(file);
        }
        assert!(read(file) == right, "{file} is out of date: run this test with SHOAL_WRITE_CONF=1");
    }
}

fn regenerate(text: &str) -> String {
    let mut out = String::new();
    let mut lines = text.split_inclusive('\n');
    while let Some(line) = lines.next() {
        out += line;
        let Some((kind, patterns)) = marker(line) else { continue };
        out += &match kind {
            "commands" => pages::commands(&patterns),
            "directives" => pages::directives(&patterns),
            "names" => pages::names(&patterns),
            "refused" => pages::refused(),
            "inert" => pages::inert(),
            "variables" => shells::variables(),
            "fish" => shells::fish(),
            _ => panic!("nothing generates {kind}"),
        };
        out += lines.find(|line| line.contains("end of generated")).expect("the end of a generated part");
    }
    out
}

/// The kind and the patterns, if `line` begins a generated part.
fn marker(line: &str) -> Option<(&str, Vec<&str>)> {
    let mut words = line.split_once(" generated: ")?.1.split_whitespace().filter(|word| *word != "-->");
    Some((words.next()?, words.collect()))
}

fn path(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(file)
}

fn read(file: &str) -> String {
    fs::read_to_string(path(file)).expect(file)
}
