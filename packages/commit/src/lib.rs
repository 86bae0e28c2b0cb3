//! Tells the `shoal` program which commit it is built from.
//!
//! A build script could do that, but cargo recompiles the whole package whenever its script runs again, which takes
//! minutes. This macro is used only in `main.rs`, so a new commit leaves the library alone.

use proc_macro::TokenStream;
use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;

/// As many as Redis has in `redis_git_sha1`.
const DIGITS: usize = 8;

/// The first digits of the commit, as an `Option<&str>`: from the variable `SHOAL_COMMIT`, or else from git.
#[proc_macro]
pub fn commit(_: TokenStream) -> TokenStream {
    let root = PathBuf::from(env::var_os("CARGO_MANIFEST_DIR").unwrap_or_default());
    let given = env::var("SHOAL_COMMIT").ok().filter(|hash| !hash.is_empty());
    let value = match given.or_else(|| git(&root, &["rev-parse", "HEAD"])) {
        Some(hash) if hash.bytes().all(|byte| byte.is_ascii_hexdigit()) => {
            format!("Some({:?})", &hash[..hash.len().min(DIGITS)])
        }
        Some(_) => r#"compile_error!("SHOAL_COMMIT must be the hash of a commit")"#.into(),
        None => "None::<&str>".into(),
    };
    // Cargo watches what the compiler has read. These constants are unused, so they do not end up in the program.
    let mut watched = String::from(r#"const _: Option<&str> = option_env!("SHOAL_COMMIT");"#);
    for file in files_of_head(&root).iter().filter_map(|file| file.to_str()) {
        watched += &format!("const _: &[u8] = include_bytes!({file:?});");
    }
    format!("{{ {watched} {value} }}").parse().expect("a block of Rust")
}

/// The files of which at least one changes when another commit is checked out or made.
fn files_of_head(root: &Path) -> Vec<PathBuf> {
    // A packed branch has no file of its own until its next commit, which the log shows.
    let branch = git(root, &["symbolic-ref", "HEAD"]);
    let names = ["HEAD", "logs/HEAD", "reftable/tables.list"].into_iter().chain(branch.as_deref());
    let paths = names.filter_map(|name| git(root, &["rev-parse", "--git-path", name]));
    paths.map(|path| root.join(path)).filter(|path| path.is_file()).collect()
}

/// What git prints; `None` without git or a repository.
fn git(root: &Path, args: &[&str]) -> Option<String> {
    // Without `--git-dir`, a copy of the sources inside another repository would get the commit of that one.
    let output = Command::new("git").arg("--git-dir=.git").args(args).current_dir(root).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim_end().to_string())
}
