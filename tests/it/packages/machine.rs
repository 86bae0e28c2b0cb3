//! A copy of this machine in namespaces, in which a test may install whatever it likes. Making one needs root.
//!
//! Invariant: nothing runs in it before `machine.sh` has replaced its root directory, and it leaves nothing behind.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use shoal_testkit::TempDir;

use crate::harness::eventually;

pub struct Machine {
    /// The process that holds the namespaces. All others end with it.
    holder: Child,
    /// The control group of these processes.
    group: PathBuf,
    _dir: TempDir,
}

impl Machine {
    /// Starts a machine whose first process runs the script `init`; reports it if there can be none.
    pub fn start(init: &str) -> Option<Machine> {
        let machine = Machine::try_start(init);
        if machine.is_none() {
            shoal_testkit::skip("this user may not make namespaces, overlays and control groups");
        }
        machine
    }

    fn try_start(init: &str) -> Option<Machine> {
        let dir = TempDir::new().expect("a directory");
        let group = own_group()?.join(dir.file_name()?);
        fs::create_dir(&group).ok()?;
        let enter = r#"echo $$ > "$0/cgroup.procs" && exec setpriv --pdeathsig KILL \
            unshare --mount --pid --net --ipc --uts --cgroup --kill-child sh -c "$@""#;
        let mut command = Command::new("sh");
        command.args(["-c", enter]).arg(&group).args([include_str!("machine.sh"), "sh"]).arg(&*dir).arg(init);
        let holder = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().expect("sh runs");
        let mut machine = Machine { holder, group, _dir: dir };
        let said = BufReader::new(machine.holder.stdout.take()?).lines().next()?.ok()?;
        (said == "apart").then_some(machine)
    }

    /// A command that runs a script in the machine, as root, for at most three minutes.
    pub fn shell(&self, script: &str) -> Command {
        let mut command = Command::new("nsenter");
        let spaces =
            [("mount", "mnt"), ("pid", "pid_for_children"), ("net", "net"), ("ipc", "ipc"), ("uts", "uts")];
        command.args(spaces.map(|(option, file)| format!("--{option}=/proc/{}/ns/{file}", self.holder.id())));
        command.env_clear().env("PATH", "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin");
        command
            .args(["timeout", "--signal=KILL", "180", "sh", "-ec", &format!("exec 2>&1\n{script}")])
            .stdin(Stdio::null());
        command
    }

    /// What a script prints. It must succeed.
    pub fn run(&self, script: &str) -> String {
        output(self.shell(script))
    }

    /// Copies a file into the machine.
    pub fn copy(&self, from: &Path, to: &str) {
        let mut command = self.shell(&format!("install -D /dev/null {to}; cat > {to}"));
        command.stdin(File::open(from).expect("a file"));
        output(command);
    }
}

/// What `command` prints. It must succeed.
pub fn output(mut command: Command) -> String {
    let done = command.output().expect("it runs");
    let text = String::from_utf8_lossy(&[done.stdout, done.stderr].concat()).trim_end().to_string();
    assert!(done.status.success(), "{command:?}: {}\n{text}", done.status);
    text
}

impl Drop for Machine {
    fn drop(&mut self) {
        // This fails only if the process has ended.
        let _ = self.holder.kill();
        let _ = self.holder.wait();
        eventually("the machine's processes end", || remove_group(&self.group));
    }
}

/// The directory of this process's control group, in the hierarchy of version 2.
fn own_group() -> Option<PathBuf> {
    let (mounts, groups) =
        (fs::read_to_string("/proc/mounts").ok()?, fs::read_to_string("/proc/self/cgroup").ok()?);
    let root = mounts.lines().find(|line| line.split(' ').nth(2) == Some("cgroup2"))?.split(' ').nth(1)?;
    Some(Path::new(root).join(groups.lines().find_map(|line| line.strip_prefix("0::/"))?))
}

/// Removes a control group with those below it; false while one has a process.
fn remove_group(group: &Path) -> bool {
    let entries = fs::read_dir(group).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).filter(|path| path.is_dir()).all(|below| remove_group(&below))
        && fs::remove_dir(group).is_ok()
}
