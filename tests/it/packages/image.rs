//! The image, without Docker: the last stage of the `Dockerfile` is carried out on a machine, with the binary under test.

use std::path::Path;
use std::process::{Child, Stdio};

use super::machine::Machine;
use super::{ROOT, await_text, has};
use crate::harness::BINARY;

struct Image {
    machine: Machine,
    /// The start of a script that runs a program with the image's user, directory and environment.
    enter: String,
    entry_point: String,
    health_check: String,
}

/// The words of a list in JSON, such as `["shoal", "health"]`.
fn words(list: &str) -> String {
    list.split('"').skip(1).step_by(2).collect::<Vec<_>>().join(" ")
}

impl Image {
    fn build() -> Option<Image> {
        let machine = Machine::start("exec sleep infinity")?;
        machine.run("rm -rf /usr/local/bin/*");
        let text = include_str!("../../../Dockerfile").replace("\\\n", "");
        let (_, stage) = text.rsplit_once("\nFROM ").expect("two stages");
        let (mut user, mut dir, mut env, mut entry_point, mut health_check) = ("", "", "", "", "");
        let mut volume = "";
        for line in stage.lines().skip(1).filter(|line| !line.starts_with('#')) {
            match line.split_once(' ').expect("an instruction") {
                ("RUN", script) => drop(machine.run(script)),
                ("COPY", paths) => match paths.split(' ').collect::<Vec<_>>()[..] {
                    ["--from=build", _, to] => machine.copy(Path::new(BINARY), to),
                    [from, to] => machine.copy(&Path::new(ROOT).join(from), to),
                    _ => panic!("{line}"),
                },
                ("USER", name) => user = name,
                ("WORKDIR", path) => dir = path,
                ("VOLUME", path) => volume = path,
                ("ENV", variables) => env = variables,
                ("ENTRYPOINT", list) => entry_point = list,
                ("HEALTHCHECK", list) => health_check = list,
                (other, _) => assert_eq!(other, "EXPOSE"),
            }
        }
        assert_eq!(volume, dir, "the keys must outlast the container's own files");
        let enter = format!("cd {dir}; exec setpriv --reuid {user} --regid {user} --clear-groups env {env}");
        Some(Image { machine, enter, entry_point: words(entry_point), health_check: words(health_check) })
    }

    /// Runs a command line, and waits until the health check says `health`.
    fn run(&self, line: &str, health: &str) -> Container<'_> {
        let script = format!("echo $$ > /tmp/pid; {} {line} --workers 1 > /tmp/log 2>&1", self.enter);
        let process = self.machine.shell(&script).stdout(Stdio::null()).spawn().expect("it runs");
        let container = Container { image: self, process };
        await_text(health, || self.health() + "\n" + &self.machine.run("tail -n 3 /tmp/log || true"));
        container
    }

    /// The exit code of the health check, and what it prints.
    fn health(&self) -> String {
        let script = format!("{} {}", self.enter, self.health_check);
        let done = self.machine.shell(&script).output().expect("it runs");
        format!("{}, {}", done.status, String::from_utf8_lossy(&done.stdout))
    }

    /// The line of a directive in the reply to CONFIG GET.
    fn setting(&self, options: &str, directive: &str) -> String {
        self.machine.run(&format!("redis-cli --no-auth-warning {options} config get {directive} | tail -n 1"))
    }
}

struct Container<'i> {
    image: &'i Image,
    process: Child,
}

impl Drop for Container<'_> {
    fn drop(&mut self) {
        let _ = self.image.machine.shell("kill -KILL $(cat /tmp/pid)").output();
        let _ = self.process.wait();
    }
}

const HEALTHY: &str = "exit status: 0, ready\n";

#[test]
fn the_image_rewrites_its_file_and_checks_its_health_however_it_is_started() {
    if !has(&["redis-cli"]) {
        return;
    }
    let Some(image) = Image::build() else { return };
    let entry = &image.entry_point;
    assert!(image.health().starts_with("exit status: 1, no node answers"), "{}", image.health());
    for (command, start) in
        [("status --help", "Usage: shoal status"), ("shoal help init", "Usage: shoal init")]
    {
        let printed = image.machine.run(&format!("{entry} {command}"));
        assert!(printed.starts_with(start), "{printed}");
    }

    // Only the image's own command line gets the admin port, and only beside a plain port.
    for (line, client, admin_port) in [
        (format!("{entry} --port 7000 --requirepass word"), "-p 7000 --pass word", "9121"),
        (format!("{entry} --port 9121 --bind 127.0.0.2"), "-h 127.0.0.2 -p 9121", "0"),
        (format!("{entry} --admin-port 0"), "", "0"),
        (format!("{entry} --port 0 --unixsocket /tmp/s"), "-s /tmp/s", "0"),
        (format!("{entry} -m 32 --unixsocket /tmp/s"), "-s /tmp/s", "0"),
        (format!("{entry} redis-server --port 7000"), "-p 7000", "0"),
        ("valkey-server --requirepass word".into(), "--pass word", "0"),
        ("memcached -p 11311 --unixsocket /tmp/s".into(), "-s /tmp/s", "0"),
    ] {
        let _container = image.run(&line, HEALTHY);
        assert_eq!(image.setting(client, "admin-port"), admin_port, "{line}");
    }
    drop(image.run(&format!("{entry} --join 127.0.0.1:7000"), "exit status: 1, joining"));

    let container = image.run(entry, HEALTHY);
    assert_eq!(image.machine.run("redis-cli config set maxmemory 1gb; redis-cli config rewrite"), "OK\nOK");
    drop(container);
    let _container = image.run(entry, HEALTHY);
    assert_eq!(image.setting("", "maxmemory"), "1073741824");
    assert_eq!(image.setting("", "protected-mode"), "no");
}
