//! The Debian package: built from the binary under test, and installed on a machine that runs systemd.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use shoal_testkit::TempDir;

use super::machine::{Machine, output};
use super::{ROOT, await_text, has};
use crate::harness::BINARY;
use crate::setup::reference::shells;

/// Runs systemd with no services of its own, and without the rights to change the real machine's kernel.
const BOOT: &str = "
    rm -rf /etc/systemd/system/* /lib/systemd/system/*.wants /lib/systemd/system-generators
    exec setpriv --bounding-set -sys_time,-sys_module,-sys_boot,-sys_rawio \
        env -i container=test /lib/systemd/systemd --unit=multi-user.target";

/// Builds the package in `dir`.
fn build(dir: &Path) -> PathBuf {
    fs::create_dir(dir.join("dist")).expect("a directory");
    let mut strip = Command::new("strip");
    strip.arg(BINARY).arg("-o").arg(dir.join("dist/shoal"));
    output(strip);
    let (mut command, package) = (Command::new("cargo-deb"), dir.join("shoal.deb"));
    // Its own gzip would take minutes.
    command.args([
        "--package=shoal",
        "--profile=dist",
        "--no-build",
        "--no-strip",
        "--offline",
        "--fast",
        "-Z",
        "gz",
        "--compress-system",
        "--output",
    ]);
    command.arg(&package).current_dir(ROOT).env("CARGO_TARGET_DIR", dir);
    output(command);
    package
}

#[test]
fn the_package_starts_a_node_that_keeps_its_configuration() {
    if !has(&["cargo-deb", "dpkg-shlibdeps", "systemd-analyze", "redis-cli"]) {
        return;
    }
    let Some(machine) = Machine::start(BOOT) else { return };
    let dir = TempDir::new().expect("a directory");
    machine.copy(&build(&dir), "/tmp/shoal.deb");
    await_text("active", || machine.run("systemctl is-active multi-user.target | grep -x active || true"));

    // The triggers of other packages, such as the index of manuals, only take time.
    let install = "dpkg --no-triggers --install /tmp/shoal.deb";
    let said = machine.run(install);
    let status = machine.run("systemctl status shoal || true");
    assert!(status.contains("; enabled;") && status.contains("active (running)"), "{said}\n{status}");
    assert_eq!(machine.run("redis-cli set key value"), "OK");
    let pid = machine.run("systemctl show --value --property MainPID shoal");
    assert_eq!(machine.run(&format!("stat -c %U /proc/{pid}")), "shoal");
    assert_eq!(machine.run("systemd-analyze verify --man=no --recursive-errors=no shoal.service"), "");
    assert!(machine.run("zcat /usr/share/man/man1/shoal.1.gz").contains(".TH SHOAL 1"));
    for file in [
        "bash-completion/completions/shoal",
        "zsh/vendor-completions/_shoal",
        "fish/vendor_completions.d/shoal.fish",
    ] {
        assert!(machine.run(&format!("cat /usr/share/{file}")).contains("maxmemory-policy"), "{file}");
    }

    assert_eq!(machine.run("redis-cli config set save '900 1' requirepass word"), "OK");
    let ask = |line: &str| machine.run(&format!("REDISCLI_AUTH=word redis-cli {line}"));
    assert_eq!(ask("config rewrite"), "OK");
    assert_eq!(machine.run("stat -c '%U %a' /etc/shoal"), "shoal 750", "the file holds a password");

    machine.run(install);
    assert_eq!(
        machine.run("systemctl show --value --property MainPID shoal"),
        pid,
        "an upgrade loses no data"
    );
    machine.run("systemctl restart shoal; test -f /var/lib/shoal/dump.rdb");
    assert!(machine.run("redis-cli get key").starts_with("NOAUTH"));
    assert_eq!(ask("get key"), "value");

    machine.run("dpkg --no-triggers --purge shoal");
    assert_eq!(machine.run("systemctl is-active shoal || true"), "inactive");
    assert_eq!(machine.run("find /etc /var/lib /var/log /usr/bin -maxdepth 1 -name shoal"), "");
}

#[test]
fn the_manual_names_what_the_help_names() {
    let manual = include_str!("../../../conf/debian/shoal.1").replace("\\-", "-");
    let mut words = shells::options(&[]);
    words.extend(shells::subcommands().iter().map(|(name, _)| format!("shoal {name}")));
    assert!(words.len() >= 6, "{words:?}");
    assert_eq!(words.iter().find(|word| !manual.contains(*word)), None);
}
