//! Keeping data on disk: logs, snapshots, restarts, backups and disks that fail.

mod append_log;
mod failing_disks;
mod full_disk;
mod restart;
mod restore;
mod snapshots;
mod stored;
