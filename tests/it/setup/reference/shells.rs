//! Writes the words that shells complete: directives from their table, and the rest from `--help`.

use std::collections::BTreeMap;
use std::process::Command;

use shoal::config::table::{Kind, Row};

use super::pages::all_directives;
use crate::harness::BINARY;

/// Sets `subcommands`, the `flags` of `$first`, and the `values` of `$previous`, in the syntax that bash and zsh share.
pub fn variables() -> String {
    let names: Vec<String> = subcommands().into_iter().map(|(name, _)| name).collect();
    let mut text = format!("    subcommands=({})\n    case $first in\n", names.join(" "));
    for name in &names {
        text += &format!("        {name}) flags=({}) ;;\n", options(&[name]).join(" "));
    }
    text += &format!("        *) flags=(\n            {}\n", options(&[]).join(" "));
    let mut by_values = BTreeMap::<_, Vec<_>>::new();
    for row in all_directives() {
        text += &format!("            --{}\n", row.name);
        if let Some(values) = values(row) {
            by_values.entry(values).or_default().push(format!("--{}", row.name));
        }
    }
    text += "        ) ;;\n    esac\n    case $first:$previous in\n";
    text += &format!("        {}:*) ;;\n", names.join(":* | "));
    for (values, names) in by_values {
        text += &format!("        *:{}) values=({values}) ;;\n", names.join(" | \\\n        *:"));
    }
    text + "    esac\n"
}

/// The `complete` commands of fish.
pub fn fish() -> String {
    let (mut text, mut names) = (String::new(), Vec::new());
    for (name, purpose) in subcommands() {
        text +=
            &format!("complete -c shoal -n 'test (count (commandline -opc)) = 1' -a {name} -d {purpose:?}\n");
        for option in options(&[&name]) {
            text +=
                &format!("complete -c shoal -n '__fish_seen_subcommand_from {name}' -l {}\n", &option[2..]);
        }
        names.push(name);
    }
    text += &format!("set -l node 'not __fish_seen_subcommand_from {}'\n", names.join(" "));
    for option in options(&[]) {
        text += &format!("complete -c shoal -n $node -l {}\n", &option[2..]);
    }
    for row in all_directives() {
        let argument = values(row).map_or("-r".into(), |values| format!("-x -a '{values}'"));
        text += &format!("complete -c shoal -n $node -l {} {argument}\n", row.name);
    }
    text
}

/// The name and the purpose of each subcommand that `--help` lists.
pub fn subcommands() -> Vec<(String, String)> {
    let help = help(&[]);
    let lines = help.lines().skip_while(|line| !line.starts_with("Subcommands")).skip(1);
    let parse = |line: &str| Some((line.split_whitespace().next()?.into(), line.rsplit_once("  ")?.1.into()));
    lines.map_while(parse).collect()
}

/// The long options in the left column of the help.
pub fn options(subcommand: &[&str]) -> Vec<String> {
    let help = help(subcommand);
    let lines = help.lines().map(str::trim_start).filter(|line| line.starts_with('-'));
    let words = lines.filter_map(|line| line.split("  ").next()).flat_map(|column| column.split([' ', '[']));
    words.filter(|word| word.starts_with("--") && word.to_lowercase() == *word).map(String::from).collect()
}

fn values(row: &Row) -> Option<String> {
    match row.kind {
        Kind::Bool => Some("yes no".into()),
        Kind::Enum(words) => Some(words.join(" ")),
        _ => None,
    }
}

fn help(subcommand: &[&str]) -> String {
    let output = Command::new(BINARY).args(subcommand).arg("--help").output().expect("shoal runs");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).expect("text")
}
