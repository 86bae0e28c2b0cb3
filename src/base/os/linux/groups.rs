//! The memory limit of this process's control groups, in either version: the least of its own group and all above it.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

const ROOT: &str = "/sys/fs/cgroup";

/// The limit in bytes; `usize::MAX` for none. Fails if it cannot be read just now, as when no descriptor is left.
pub(super) fn memory_limit() -> io::Result<usize> {
    static HIDDEN: OnceLock<usize> = OnceLock::new();
    limit_under(Path::new(ROOT), &read(Path::new("/proc/self/cgroup"))?, &HIDDEN)
}

/// The limit of a process whose groups are `listed`. `hidden` keeps that of the groups above its container.
fn limit_under(root: &Path, listed: &str, hidden: &OnceLock<usize>) -> io::Result<usize> {
    let mut least = usize::MAX;
    for (controllers, group) in listed.lines().filter_map(|line| line.split_once(':')?.1.split_once(":/")) {
        if controllers.is_empty() {
            // Above `memory.high` the process is not killed, but throttled until it hardly runs.
            for name in ["memory.max", "memory.high"] {
                least = least.min(least_of(root, &directory(root, group), name)?);
            }
        } else if controllers.split(',').any(|name| name == "memory") {
            let mount = root.join("memory");
            let own = directory(&mount, group);
            let visible = least_of(&mount, &own, "memory.limit_in_bytes")?;
            // Only version 1 tells of such groups, in a file that takes the kernel too long to be read every second.
            if hidden.get().is_none() {
                let figures = read(&own.join("memory.stat"))?;
                let limit = |line: &str| line.strip_prefix("hierarchical_memory_limit ")?.parse().ok();
                let lower = figures.lines().find_map(limit).filter(|bytes| *bytes < visible);
                hidden.get_or_init(|| lower.unwrap_or(usize::MAX));
            }
            least = least.min(visible);
        }
    }
    Ok(hidden.get().map_or(least, |bytes| least.min(*bytes)))
}

/// The directory of `group`. A container may be told the whole path, although only its own part is mounted.
fn directory(mount: &Path, group: &str) -> PathBuf {
    let tails = std::iter::successors(Some(group), |path| Some(path.split_once('/')?.1));
    tails.map(|tail| mount.join(tail)).find(|path| path.is_dir()).unwrap_or_else(|| mount.into())
}

/// The least number in the files with this `name`, from the directory `own` up to `mount`.
fn least_of(mount: &Path, own: &Path, name: &str) -> io::Result<usize> {
    own.ancestors().take_while(|group| group.starts_with(mount)).try_fold(usize::MAX, |least, group| {
        Ok(least.min(read(&group.join(name))?.trim().parse().unwrap_or(usize::MAX)))
    })
}

/// The text of a file; empty if this system does not show it.
fn read(path: &Path) -> io::Result<String> {
    std::fs::read_to_string(path).or_else(|error| match error.kind() {
        ErrorKind::NotFound | ErrorKind::PermissionDenied => Ok(String::new()),
        _ => Err(error),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit(listed: &str, files: &[(&str, &str)]) -> usize {
        let root = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = root.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, format!("{text}\n")).unwrap();
        }
        limit_under(root.path(), listed, &OnceLock::new()).unwrap()
    }

    #[test]
    fn the_groups_above_a_process_limit_it_too() {
        let files = [("pod/own/memory.max", "max"), ("pod/memory.max", "700"), ("other/memory.max", "5")];
        assert_eq!(limit("5:cpu:/other\n0::/pod/own\n", &files), 700);
        assert_eq!(limit("0::/\n", &files), usize::MAX);
        assert_eq!(limit("0::/\n", &[("memory.max", "300")]), 300);
        assert_eq!(limit("0::/pod/own\n", &[files[0], files[1], ("pod/own/memory.high", "600")]), 600);
        assert_eq!(limit("0::/\n", &[("memory.max", "300"), ("memory.high", "max")]), 300);
    }

    #[test]
    fn a_container_of_version_1_sees_only_its_part_of_the_tree() {
        let files = [("memory/memory.limit_in_bytes", "900"), ("memory/unit/memory.limit_in_bytes", "400")];
        assert_eq!(limit("4:memory:/docker/f00\n0::/\n", &files), 900);
        assert_eq!(limit("4:cpu,memory:/docker/f00/unit\n", &files), 400);
        let files = [files[0], ("memory/memory.stat", "cache 1\nhierarchical_memory_limit 600")];
        assert_eq!(limit("4:memory:/pod/f00\n", &files), 600);
    }
}
