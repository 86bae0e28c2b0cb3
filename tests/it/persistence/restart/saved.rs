//! What was saved stays saved, and what was deleted stays deleted, while partitions move and nodes come and go.

use super::{ALWAYS, KEYS, Three};
use crate::harness::asking::says;
use crate::harness::disk::{Host, figure};
use crate::harness::{eventually, text};
use crate::scripting::scripts::pipeline;
use std::fs;

const RULES: &[&str] = &["--save", "900 1"];

impl Three {
    /// A first node with [`KEYS`] keys.
    fn alone(args: &[&str]) -> Option<Three> {
        let mut three = Three(vec![Host::new(args)?]);
        pipeline(&mut three.0[0].start(), (0..KEYS).map(|nth| format!("SET key{nth} {nth}")));
        Some(three)
    }

    /// Three nodes without `save`, the first of which has saved its keys while it was alone.
    fn founded_with_a_file() -> Option<Three> {
        let mut three = Three::alone(&[])?;
        three.save();
        (0..2).for_each(|_| three.join(&[]));
        Some(three)
    }

    /// Waits until so many nodes are `up`, and nothing is left to move.
    pub(super) fn await_settled(&self, up: usize) {
        self.await_status(self.0.len() - 1, &["left to do: nothing", "; 0 with fewer"], up);
    }

    pub(super) fn join(&mut self, args: &[&str]) {
        let seed = self.0[0].place.addr.to_string();
        let mut host = Host::new(&[args, &["--join", &seed]].concat()).expect("the others have a compiler");
        host.spawn();
        self.0.push(host);
        let witnesses = usize::from(args.contains(&"--witness"));
        self.await_settled(self.0.len() - witnesses);
    }

    pub(super) fn save(&self) {
        // Partitions may be moving.
        eventually("it is saved", || says(&mut self.connect(0), "SAVE") == "+OK");
    }

    pub(super) fn restart(&mut self, at: usize) {
        self.0[at].stop();
        self.0[at].spawn();
        self.await_status(at, &["left to do: nothing", "; 0 with fewer"], self.0.len());
    }

    pub(super) fn kill_and_start_all(&mut self) {
        self.0.iter_mut().for_each(Host::kill);
        self.0.iter_mut().rev().for_each(Host::spawn);
    }

    pub(super) fn assert_keys(&self, count: usize) {
        assert_eq!(self.existing(self.0.len() - 1), count, "{}", self.logs());
    }

    fn wipe(&mut self, at: usize) {
        self.0[at].kill();
        fs::remove_dir_all(&*self.0[at].dir).and_then(|()| fs::create_dir(&*self.0[at].dir)).expect("wiped");
    }
}

/// Nodes without a file must not serve their partitions empty while the first node's file has them.
#[test]
fn the_file_that_a_cluster_was_founded_with_has_every_partition() {
    let Some(mut three) = Three::founded_with_a_file() else { return };
    let file = fs::read(three.0[0].dir.join("dump.rdb")).expect("it is saved");
    // Nodes need not start together, and the one with the file is waited for.
    three.0.iter_mut().for_each(Host::kill);
    three.0[1..].iter_mut().for_each(Host::spawn);
    // Either of the two may be the primary of all partitions that wait.
    three.await_status(1, &["is down with in-sync copies"], 2);
    eventually("a primary waits", || {
        (1..3).any(|at| says(&mut three.connect(at), "CLUSTER STATUS").contains("WAITING FOR A DISK"))
    });
    // Messages need no disk.
    for (from, to) in [(1, 2), (2, 1)] {
        let (mut subscriber, channel) = (three.connect(to), format!("news{to}"));
        says(&mut subscriber, &format!("SUBSCRIBE {channel}"));
        assert_eq!(says(&mut three.connect(from), &format!("PUBLISH {channel} hello")), ":1");
        assert!(subscriber.recv().expect("a message").to_string().contains("hello"));
    }
    three.0[0].spawn();
    three.assert_keys(KEYS);
    assert!(fs::read(three.0[0].dir.join("dump.rdb")).expect("it stays") == file, "nobody has asked to save");
}

#[test]
fn received_copies_count_as_changes() {
    let Some(three) = Three::start(RULES) else { return };
    let changes = |at| figure(&mut three.connect(at), "rdb_changes_since_last_save").parse::<usize>();
    assert!(changes(1).expect("a number") + changes(2).expect("a number") >= KEYS);
}

/// Otherwise its keys would come back in just those partitions that happen to have no other file.
#[test]
fn a_backup_at_one_member_is_refused_with_the_remedy() {
    refuse_a_backup(&[], 0);
}

#[test]
fn a_backup_at_one_member_does_not_replace_its_log() {
    refuse_a_backup(RULES, KEYS);
}

/// Restarts a cluster with another server's snapshot at one member. It has to come back with so many of its own `keys`.
fn refuse_a_backup(directives: &[&str], keys: usize) {
    let Some(mut three) = Three::start(directives) else { return };
    let mut other = Host::new(&[]).expect("the others have a compiler");
    pipeline(&mut other.start(), (0..KEYS).map(|nth| format!("SET key{nth} other")).chain(["SAVE".into()]));
    three.0.iter_mut().for_each(Host::kill);
    fs::copy(other.dir.join("dump.rdb"), three.0[0].dir.join("dump.rdb")).expect("copied");
    three.0.iter_mut().for_each(Host::spawn);
    three.assert_keys(keys);
    let values = pipeline(&mut three.connect(0), (0..KEYS).map(|nth| format!("GET key{nth}")));
    assert!(!values.iter().any(|value| value.contains("other")), "{}", three.logs());
    assert!(three.0[0].log().contains("run: shoal restore"), "{}", three.logs());
    assert!(three.0[0].dir.join("dump.rdb.not-loaded-1").exists());
}

#[test]
fn other_logs_stand_in_if_the_only_node_in_sync_has_lost_its_disk() {
    let Some(mut three) = Three::start(ALWAYS) else { return };
    three.join(&[ALWAYS, &["--witness", "yes"]].concat());
    assert_eq!(says(&mut three.connect(0), "CLUSTER COPIES 3"), "+OK");
    three.await_status(0, &["(3 possible now); 0 with fewer"], 3);
    // A node that stops in order gives its copies up.
    three.0[0].kill();
    three.await_status(3, &["holds nothing any more", "3 up, 2 needed"], 2);
    three.0[1].kill();
    three.await_status(3, &["one copy left: slots 0-16383"], 1);
    let lost = text(&three.connect(2).line("CLUSTER MYID").expect("a reply"));
    three.wipe(2);
    let status = text(&three.connect(3).line("CLUSTER STATUS").expect("a reply"));
    three.0[..3].iter_mut().for_each(Host::spawn);
    three.await_status(3, &["wait for it without a time limit"], 3);
    assert_eq!(says(&mut three.connect(3), &format!("CLUSTER FORGET {lost} FORCE")), "+OK");
    assert_eq!(three.existing(0), KEYS, "{status}{}", three.logs());
}

/// Once the partitions of a node that stays away have begun again, they must not wait for it once more.
#[test]
fn a_missing_disk_is_waited_for_once() {
    let Some(mut three) = Three::start(&[ALWAYS, &["--cluster-disk-timeout", "1"]].concat()) else { return };
    assert_eq!(says(&mut three.connect(0), "CLUSTER COPIES 1"), "+OK");
    three.await_status(0, &["of 1 copies each", "left to do: nothing"], 3);
    three.0[2].kill();
    assert!((1..KEYS).contains(&three.existing(0)));
    assert!(
        three.logs().contains("begin again, empty") && !three.logs().contains("wait for node"),
        "{}",
        three.logs()
    );
}

mod long {
    use super::*;

    #[test]
    fn with_save_rules_all_writes_outlast_a_rolling_restart_and_a_crash() {
        let Some(mut three) = Three::start(RULES) else { return };
        three.save();
        three.delete(0, 0..300);
        (0..3).for_each(|at| three.restart(at));
        three.kill_and_start_all();
        three.assert_keys(KEYS - 300);
    }

    /// The logs have the keys that hand-overs bring, so they need their deletions too.
    #[test]
    fn deleted_keys_of_a_cache_without_replicas_stay_deleted() {
        for is_replicated_again in [false, true] {
            let args = [ALWAYS, &["--cache", "pages", "db=0", "replicated=no"]].concat();
            let Some(mut three) = Three::start(&args) else { return };
            three.delete(0, 0..KEYS);
            if is_replicated_again {
                assert_eq!(says(&mut three.connect(0), "CACHE SET pages replicated=yes"), "+OK");
                assert_eq!(says(&mut three.connect(0), "SET other value"), "+OK");
            }
            three.kill_and_start_all();
            three.assert_keys(0);
        }
    }

    /// Its former identity will never return. The first node has no `join`, so it comes back alone.
    #[test]
    fn a_node_that_is_back_without_its_disk_is_not_waited_for() {
        for wiped in [2, 0] {
            let Some(mut three) = Three::start(ALWAYS) else { return };
            three.0.iter_mut().for_each(Host::kill);
            three.wipe(wiped);
            three.0.iter_mut().for_each(Host::spawn);
            assert_eq!(three.existing(1), KEYS, "{}", three.logs());
        }
    }
}
