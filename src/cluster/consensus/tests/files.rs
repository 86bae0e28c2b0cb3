//! What a member finds in its file, and what it does if the file is damaged or the disk is full.

use super::*;
use openraft::storage::{RaftLogStorage, RaftStateMachine};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};

#[test]
fn all_nodes_restart_from_their_files() {
    run(async {
        let (cluster, nodes) = Cluster::of(3).await;
        cluster.agree(Change::Copies(3)).await;
        cluster.agree(Change::Copies(4)).await;
        for node in nodes {
            copies(&node, 4).await;
        }
        for id in 1..=3 {
            cluster.kill(id).await;
            assert_eq!(
                owner(&cluster.directory(id)).unwrap(),
                Some(Owner { cluster: CLUSTER, node: id, key: 0 })
            );
        }
        for id in 1..=3 {
            let node = cluster.open(id).await.unwrap();
            // A node's knowledge of what is committed may be one step behind.
            assert!(node.metadata().borrow().copies >= 2);
        }
        // One election may follow another.
        while cluster.leader().await.confirm_quorum().await.is_err() {}
        copies(&cluster.leader().await, 4).await;
        cluster.agree(Change::Copies(5)).await;
    });
}

#[test]
fn a_node_alone_serves_at_once_and_after_a_restart() {
    run(async {
        let (cluster, nodes) = Cluster::new().found(1).await;
        nodes[0].confirm_quorum().await.unwrap();
        let term = nodes[0].status().borrow().term;
        drop(nodes);
        cluster.kill(1).await;
        let node = cluster.open(1).await.unwrap();
        assert_eq!(cluster.leader().await.me(), 1);
        // In its old term it might not know everything that was committed.
        assert!(node.status().borrow().term > term);
        node.confirm_quorum().await.unwrap();
        assert_eq!(node.metadata().borrow().cluster, CLUSTER);
        assert_eq!(node.propose(Change::Copies(3)).await, Ok(Outcome::Changed));
    });
}

/// A follower that purges its log first, and dies before it has stored the snapshot, cannot start again.
#[test]
fn the_log_is_purged_once_the_disk_has_the_snapshot_that_replaces_it() {
    run(async {
        let cluster = Cluster::new();
        let (directory, me) = (cluster.directory(1), Owner { cluster: CLUSTER, node: 1, key: 0 });
        let (disk, mut contents) = Disk::open(&directory, me).await.unwrap();
        let mut machine = Machine::new(disk.clone(), &mut contents).unwrap();
        let mut log = Log::new(disk.clone(), &mut contents, machine.kept());
        let upto = openraft::LogId::new(openraft::CommittedLeaderId::new(1, 2), 9);
        let purge = log.purge(upto);
        tokio::pin!(purge);
        assert!(timeout(Duration::from_millis(200), &mut purge).await.is_err());
        let meta = openraft::SnapshotMeta { last_log_id: Some(upto), ..Default::default() };
        let snapshot = Box::new(encode(&Metadata::default()).unwrap());
        machine.install_snapshot(&meta, snapshot).await.unwrap();
        purge.await.unwrap();
        disk.stop().await;
        let (disk, contents) = Disk::open(&directory, me).await.unwrap();
        assert_eq!(contents.purged, Some(upto));
        disk.stop().await;
    });
}

#[test]
fn only_its_owner_can_read_a_new_file_and_one_that_all_could_read() {
    use std::os::unix::fs::PermissionsExt;
    run(async {
        let (cluster, _nodes) = Cluster::new().found(1).await;
        cluster.kill(1).await;
        let path = file_in(&cluster.directory(1));
        let mode = || std::fs::metadata(&path).unwrap().permissions().mode() & 0o777;
        assert_eq!(mode(), 0o600);
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o664)).unwrap();
        assert!(owner(&cluster.directory(1)).unwrap().is_some());
        assert_eq!(mode(), 0o600);
    });
}

#[test]
fn a_file_of_another_is_refused() {
    run(async {
        let (cluster, nodes) = Cluster::new().found(1).await;
        let wire = Wire { net: cluster.net.clone(), from: 1 };
        let open = async |cluster_id, node| {
            let me = Owner { cluster: cluster_id, node, key: 0 };
            Consensus::open(&cluster.directory(1), me, Config::default(), wire.clone()).await.err()
        };
        // The file is in use.
        let error = open(CLUSTER, 1).await.unwrap();
        assert!(matches!(error, StoreError::File { .. }), "{error}");
        drop(nodes);
        cluster.kill(1).await;
        for (cluster_id, node) in [(CLUSTER, 2), (CLUSTER + 1, 1)] {
            let error = open(cluster_id, node).await.unwrap();
            assert!(matches!(error, StoreError::Foreign { .. }), "{error}");
        }
        // A node that does not know its cluster's identifier finds it in the file.
        assert!(open(0, 1).await.is_none());
        let bad = Config { heartbeat_ms: 200, ..Config::default() };
        assert!(matches!(settings(&bad), Err(StoreError::Config(_))));
    });
}

/// A damaged file is either refused with an error or yields its original contents: nothing else, and never a
/// panic.
#[test]
fn a_damaged_file_is_an_error_and_never_a_panic() {
    run(async {
        let (cluster, nodes) = Cluster::new().found(1).await;
        for number in 3..=12 {
            nodes[0].propose(Change::Copies(number)).await.unwrap();
        }
        drop(nodes);
        cluster.kill(1).await;
        let path = disk::file_in(&cluster.directory(1));
        let good = std::fs::read(&path).unwrap();
        let me = Owner { cluster: CLUSTER, node: 1, key: 0 };
        let entries = {
            let (disk, contents) = Disk::open(&cluster.directory(1), me).await.unwrap();
            disk.stop().await;
            contents.log.len()
        };
        let mut random = fastrand::Rng::with_seed(7);
        let mut refused = 0;
        for round in 0..60 {
            let mut bytes = good.clone();
            match round {
                0 => bytes = b"this is no database at all, and has never been one".repeat(200),
                1 => bytes.truncate(good.len() / 2),
                2 => bytes.truncate(100),
                3 => bytes[..64].fill(0xff),
                _ => {
                    // Changes random bits in the used bytes.
                    let used: Vec<usize> = (0..bytes.len()).filter(|at| bytes[*at] != 0).collect();
                    for _ in 0..random.usize(1..40) {
                        bytes[used[random.usize(..used.len())]] ^= 1 << random.u8(..8);
                    }
                }
            }
            std::fs::write(&path, &bytes).unwrap();
            match Disk::open(&cluster.directory(1), me).await {
                Err(StoreError::File { .. }) => refused += 1,
                Err(error) => panic!("{error}"),
                Ok((disk, contents)) => {
                    assert_eq!(contents.log.len(), entries, "round {round}");
                    disk.stop().await;
                }
            }
        }
        assert!(refused > 20, "{refused}");
        std::fs::write(&path, b"garbage").unwrap();
        assert!(owner(&cluster.directory(1)).is_err());
        let error = cluster.open(1).await.err().unwrap();
        assert!(error.to_string().contains("shoal-cluster.redb"), "{error}");
        erase(&cluster.directory(1)).unwrap();
        erase(&cluster.directory(1)).unwrap();
        assert_eq!(owner(&cluster.directory(1)).unwrap(), None);
    });
}

/// A disk that becomes full when the test says so.
#[derive(Debug)]
struct Filling {
    file: redb::backends::InMemoryBackend,
    full: Arc<AtomicBool>,
}

impl Filling {
    fn check(&self) -> io::Result<()> {
        let full = self.full.load(Ordering::Relaxed);
        if full { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
    }
}

impl redb::StorageBackend for Filling {
    fn len(&self) -> Result<u64, redb::BackendError> {
        self.file.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), redb::BackendError> {
        self.file.read(offset, out)
    }

    fn set_len(&self, len: u64) -> Result<(), redb::BackendError> {
        self.check()?;
        self.file.set_len(len)
    }

    fn sync_data(&self) -> Result<(), redb::BackendError> {
        self.check()?;
        self.file.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), redb::BackendError> {
        self.check()?;
        self.file.write(offset, data)
    }
}

#[test]
fn a_full_disk_stops_the_group_on_that_node_and_says_so() {
    run(async {
        let cluster = Cluster::new();
        let full = Arc::new(AtomicBool::new(false));
        let backend = Filling { file: redb::backends::InMemoryBackend::new(), full: Arc::clone(&full) };
        let me = Owner { cluster: CLUSTER, node: 1, key: 0 };
        let open = Box::new(move || {
            redb::Database::builder().create_with_backend(backend).map_err(std::io::Error::other)
        });
        let (disk, contents) = Disk::with(open, PathBuf::from("full"), me).await.unwrap();
        let (config, wire) = (Config::default(), Wire { net: cluster.net.clone(), from: 1 });
        let settings = settings(&config).unwrap();
        let node =
            Consensus::start(disk, contents, Path::new("full"), 1, config, settings, wire).await.unwrap();
        node.initialise("1").await.unwrap();
        cluster.net.state.lock().nodes.insert(1, node.clone());
        cluster.leader().await;
        node.propose(Change::Copies(3)).await.unwrap();
        full.store(true, Ordering::Relaxed);
        let error = node.propose(Change::Copies(4)).await.unwrap_err();
        assert!(matches!(error, ProposeError::Unknown(_)), "{error}");
        let mut status = node.status();
        let stopped = status.wait_for(|status| status.role == Role::Stopped).await.unwrap().clone();
        let why = stopped.failure.unwrap();
        assert!(why.starts_with("it cannot write to its file: ") && !why.contains("::"), "{why}");
        let error = node.propose(Change::Copies(5)).await.unwrap_err();
        assert!(matches!(error, ProposeError::Stopped(_)), "{error}");
        assert_eq!(node.confirm_quorum().await, Err(ConfirmError::Stopped));
        assert!(node.handle(PRE_VOTE, b"").await.is_err());
        node.shutdown().await;
    });
}

/// A member may start from an earlier copy of its `dir`. That must not stop the leader.
#[test]
fn a_member_whose_file_has_gone_back_catches_up() {
    run(async {
        let (cluster, _) = Cluster::of(3).await;
        let file = file_in(&cluster.directory(3));
        cluster.kill(3).await;
        let earlier = std::fs::read(&file).unwrap();
        for last in [5, 9] {
            std::fs::write(&file, &earlier).unwrap();
            let node = cluster.open(3).await.unwrap();
            for number in last - 2..=last {
                assert_eq!(
                    cluster.leader().await.propose(Change::Copies(number)).await,
                    Ok(Outcome::Changed)
                );
            }
            copies(&node, last).await;
            drop(node);
            cluster.kill(3).await;
        }
    });
}
