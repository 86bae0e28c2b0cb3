//! The completions of the package, in real shells.

use std::process::Command;

use shoal_testkit::TempDir;

use super::machine::output;
use super::{ROOT, has};

/// What is typed before the tab key, and what is offered.
const CASES: &[(&str, &[&str])] = &[
    ("shoal res", &["restore"]),
    ("shoal nod", &["node.conf"]),
    ("shoal --check-c", &["--check-config"]),
    ("shoal node.conf --cluster-secr", &["--cluster-secret", "--cluster-secret-previous"]),
    ("shoal --appendonly ", &["no", "yes"]),
    ("shoal --maxmemory-policy allkeys-ad", &["allkeys-adaptive"]),
    ("shoal health --sa", &["--safe"]),
    ("shoal restore --ke", &["--keep-existing", "--key"]),
    ("shoal compare --maxmemory", &[]),
];

#[test]
fn bash_completes() {
    // This calls the function as bash does, and falls back to files if it is registered that way.
    let script = r#"
        source "$COMPLETIONS/shoal.bash"
        mapfile -t COMP_WORDS <<< "${TYPED// /$'\n'}"
        COMP_CWORD=$((${#COMP_WORDS[@]} - 1))
        _shoal shoal "${COMP_WORDS[-1]}" "${COMP_WORDS[-2]}"
        [[ $(complete -p shoal) == *"-o default"*"-F _shoal"* ]] || exit 1
        if ((${#COMPREPLY[@]})); then printf '%s\n' "${COMPREPLY[@]}"; else compgen -f -- "${COMP_WORDS[-1]}" || true; fi"#;
    check("bash", &["-c", script]);
}

#[test]
fn fish_completes() {
    check("fish", &["--no-config", "-c", "source $COMPLETIONS/shoal.fish; complete -C $TYPED; true"]);
}

fn check(shell: &str, args: &[&str]) {
    if !has(&[shell]) {
        return;
    }
    let dir = TempDir::new().expect("a directory");
    std::fs::write(dir.join("node.conf"), "").expect("a file");
    for (typed, expected) in CASES {
        let mut command = Command::new(shell);
        command.args(args).current_dir(&*dir).env("HOME", &*dir);
        command.env("COMPLETIONS", format!("{ROOT}/conf/completions")).env("TYPED", typed);
        let text = output(command);
        let mut offered: Vec<&str> = text.lines().filter_map(|line| line.split('\t').next()).collect();
        offered.sort();
        assert_eq!(offered, *expected, "{typed}");
    }
}
