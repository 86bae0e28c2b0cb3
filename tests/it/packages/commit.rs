//! The version and the commit that the program reports, and how the commit gets into a build.

use std::fs;
use std::process::Command;

use shoal_testkit::TempDir;

use super::machine::output;
use super::{ROOT, has};
use crate::harness::{self, BINARY};

const VERSION: &str = env!("CARGO_PKG_VERSION");

#[test]
fn the_program_info_and_the_files_name_one_version() {
    let node = harness::node(&[]);
    let info = harness::text(&node.connect().line("INFO server").expect("a reply"));
    let field = |name| info.lines().find_map(|line| line.strip_prefix(name)).expect(name);
    assert_eq!(field("shoal_version:"), VERSION);
    let mut command = Command::new(BINARY);
    command.arg("--version");
    let expected = match field("redis_git_sha1:") {
        "00000000" => format!("Shoal {VERSION}"),
        commit => format!("Shoal {VERSION} (commit {commit})"),
    };
    assert_eq!(output(command), expected);

    for (file, before) in [
        ("conf/debian/shoal.1", "\"Shoal"),
        ("conf/chart/Chart.yaml", "\nversion:"),
        ("CHANGELOG.md", "\n##"),
    ] {
        let text = fs::read_to_string(format!("{ROOT}/{file}")).expect(file);
        assert!(text.contains(&format!("{before} {VERSION}")), "{file} lacks the version");
    }
}

/// Builds a tiny package that uses the macro as `src/main.rs` does.
#[test]
fn a_new_commit_reaches_the_program_and_spares_the_library() {
    if !has(&["git"]) {
        return;
    }
    let dir = TempDir::new().expect("a directory");
    let manifest = format!(
        "package = {{ name = 'tiny', edition = '2024' }}\ndependencies.shoal-commit.path = '{ROOT}/packages/commit'\n[workspace]"
    );
    let main = r#"fn main() { print!("{}", shoal_commit::commit!().unwrap_or("none")) }"#;
    fs::create_dir(dir.join("src")).expect("a directory");
    for (file, text) in [("Cargo.toml", &*manifest), ("src/lib.rs", ""), ("src/main.rs", main)] {
        fs::write(dir.join(file), text).expect(file);
    }
    let sh = |script: &str| {
        let mut command = Command::new("sh");
        command.args(["-ec", script]).current_dir(&*dir).env("CARGO_TARGET_DIR", dir.join("target"));
        // A hook of git sets variables that would lead to the real repository.
        for name in ["SHOAL_COMMIT", "GIT_DIR", "GIT_INDEX_FILE", "GIT_WORK_TREE"] {
            command.env_remove(name);
        }
        command.env("GIT_CONFIG_GLOBAL", "/dev/null");
        output(command)
    };
    let run = concat!("'", env!("CARGO"), "' run --quiet --offline");
    let commit = "git -c user.name=t -c user.email=t@example.com commit --quiet --allow-empty --message next";
    let library = || sh("stat -c %y target/debug/deps/libtiny-*.rlib");

    assert_eq!(sh(run), "none");
    let built = library();
    assert_eq!(sh(&format!("SHOAL_COMMIT=0123456789abcdef {run}")), "01234567");
    for step in [&format!("git init --quiet; {commit}; git pack-refs --all"), commit] {
        sh(step);
        assert_eq!(sh(run), sh("git rev-parse --short=8 HEAD"), "{step}");
    }
    assert_eq!(library(), built);
}
