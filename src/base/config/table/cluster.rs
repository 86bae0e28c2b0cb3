//! Directives for the cluster, its copies, and replication as in Redis.

use super::{BOOL, BYTES, COUNT31, COUNT63, Group, Kind, Mutability, ONE31, PORT, TEXT, row};
use crate::config::value;

pub(super) const CLUSTER: Group = Group {
    title: "Cluster",
    rows: &[
        row(
            "join",
            Kind::Words(value::peers),
            "",
            "Client addresses (host:port) of members to join at start, separated by spaces or commas, or on several \
             lines of one file; one that answers is enough. All \
             nodes may have the same list, including their own address: if all on it wait for a cluster, \
             they found one together. Give host:port@cluster-port if that is not port + 10000 \
             and the member has another requirepass.",
        )
        .change(Mutability::Startup),
        row("cluster-port", PORT, "0", "Port for the other nodes; 0 means port + 10000.")
            .change(Mutability::Startup),
        row(
            "cluster-secret",
            TEXT,
            "",
            "Secret that a node needs to join: the same on all nodes. Without one, only nodes on the \
             same machine with the same requirepass can join, and only if that password is all that a \
             client needs to have all rights.",
        )
        .sensitive(),
        row(
            "cluster-secret-previous",
            TEXT,
            "",
            "While cluster-secret is being replaced: the old one, or the word none if there was none. It is accepted too, and \
             offered to nodes that lack the new one. Remove it once all nodes have that.",
        )
        .sensitive(),
        row(
            "cluster-lease-time",
            Kind::Int { min: 500, max: 5000 },
            "500",
            "Milliseconds for which a node serves its keys without hearing from the leader. Raise it for distant \
             or starved machines, to three round trips or more; a failover takes that much longer.",
        )
        .shared(),
        row(
            "cluster-disk-timeout",
            COUNT31,
            "0",
            "Seconds after which keys that only absent nodes have are given up. Set it at all nodes, as the longer time \
             counts. With 0, the cluster waits for CLUSTER FORGET, or for 600 s if every database has an allkeys policy.",
        ),
        row(
            "cluster-rebuild-delay",
            COUNT31,
            "15",
            "Seconds for which the cluster waits for a missing member before it copies that member's partitions \
             elsewhere. Unless this is 0, it also waits while the member loads its files.",
        )
        .shared(),
        row(
            "cluster-evict-delay",
            COUNT31,
            "300",
            "Seconds for which a member may be away before the others evict keys to make room for its copies. Until \
             then they use only free memory.",
        )
        .shared(),
        row(
            "cluster-report-stalls",
            BOOL,
            "yes",
            "Tell the leader how much this process stands still. With no, the node keeps its partitions however slow it \
             is, as under a profiler.",
        ),
        row(
            "cluster-forget-timeout",
            COUNT31,
            "3600",
            "Seconds after which a member that is down is forgotten, once others have its copies, its vote and what \
             is on its disk. It joins again if it returns. 0 means never.",
        )
        .shared(),
        row(
            "copies",
            ONE31,
            "2",
            "How many nodes hold each key. CLUSTER COPIES changes it while the nodes run.",
        )
        .change(Mutability::Startup),
        row("witness", BOOL, "no", "Vote in the cluster, but hold no data.").change(Mutability::Startup),
        row(
            "gateway",
            BOOL,
            "no",
            "Serve clients for the cluster that join names, beside their application, without being a member: with no data, \
             vote or file. It has one worker unless workers is set.",
        )
        .change(Mutability::Startup),
        row(
            "redirect",
            Kind::Enum(&["forward", "moved"]),
            "forward",
            "Forward requests for keys of another node, or answer with MOVED, for cluster-aware clients. \
             With moved, SCAN, KEYS and DBSIZE cover only the node that is asked.",
        ),
        row(
            "unknown-outcome",
            Kind::Enum(&["error", "close"]),
            "error",
            "What a client gets if a node dies during its write, which may or may not have run: an \
             UNKNOWN error, or a closed connection. Most libraries then connect again, and many repeat \
             the write.",
        ),
        row(
            "sentinel-master-names",
            Kind::Words(value::names),
            "mymaster",
            "The names by which clients that are set up for Redis Sentinel find this cluster: every node acts as \
             a sentinel, on its usual port and on sentinel-port.",
        )
        .shared(),
        row(
            "sentinel-port",
            PORT,
            "0",
            "TCP port on which this node answers as a Redis Sentinel does, and nothing else; 0 turns it off. \
             StackExchange.Redis needs it for its Sentinel mode.",
        ),
        row(
            "cluster-view",
            Kind::Enum(&["standalone", "cluster"]),
            "standalone",
            "Whether INFO and HELLO report a cluster. Clients that see one may use only database 0.",
        ),
        row(
            "cluster-client-port",
            PORT,
            "0",
            "TCP port for cluster-aware clients, at which a node answers MOVED, and lists and counts only its own keys; 0 turns \
             it off. These clients are sent there once all members have one. Until then they are shown one shard.",
        ),
        row("cluster-map", Kind::Enum(&["primaries", "one-shard"]), "one-shard", "Replaced by cluster-client-port.").hidden().inert(),
        row("cluster-detect-clients", BOOL, "no", "Replaced by cluster-client-port.").hidden().inert(),
        row(
            "ack",
            Kind::Words(value::acks),
            "copy",
            "When a write is acknowledged: once all copies in sync have it (copy), or at once (primary), \
             so that a crash may lose it. Exceptions for single databases may follow: copy 3 primary.",
        )
        .shared(),
        row(
            "read-from",
            Kind::Enum(&["primary", "local"]),
            "local",
            "Which node answers a read: the client's own if it has a copy of the key (local), or always the key's \
             primary. Reads are never stale in either way.",
        )
        .shared(),
        row(
            "pipeline-order",
            Kind::Enum(&["keys", "all"]),
            "keys",
            "Has no effect: the requests of a connection always take effect in the order sent.",
        )
        .inert()
        .shared(),
        row(
            "sharded",
            Kind::Words(value::shardings),
            "yes",
            "Whether the keys of a database are spread over all nodes. With no, one node serves them all, as a \
             single Redis would, and others keep copies: the choice for job queues. Exceptions for single databases \
             may follow: yes 1 no. When it changes, the keys move.",
        )
        .shared(),
        row(
            "region-auto",
            BOOL,
            "yes",
            "Whether the cluster keeps a small database, or the keys with a prefix, on one node once requests keep using them \
             together, as those of job queues do: see CLUSTER REGION.",
        )
        .shared(),
        row(
            "region-max-size",
            BYTES,
            "0",
            "Bytes beyond which such a region is dissolved. 0 means a sixteenth of the smallest node's memory, at most 64mb.",
        )
        .shared(),
        row("cluster-enabled", BOOL, "no", "Be a member of a cluster.").immutable().inert(),
        row(
            "cluster-config-file",
            Kind::Text(value::cluster_file_name),
            "nodes.conf",
            "File of the cluster's state.",
        )
        .immutable()
        .inert(),
        row(
            "cluster-config-save-behavior",
            Kind::Enum(&["sync", "best-effort"]),
            "sync",
            "What happens when that file cannot be written.",
        )
        .inert(),
        row("cluster-databases", ONE31, "1", "Databases a cluster has; see databases.")
            .change(Mutability::Startup)
            .inert(),
        row(
            "cluster-node-timeout",
            COUNT63,
            "15000",
            "Milliseconds of silence after which a node counts as lost.",
        )
        .inert(),
        row(
            "cluster-announce-ip",
            Kind::Text(value::announced_ip),
            "",
            "Address other nodes and clients should use for this one.",
        ),
        row(
            "cluster-announce-client-ipv4",
            Kind::Text(value::ipv4),
            "",
            "IPv4 address clients should use, if another than nodes do.",
        ),
        row(
            "cluster-announce-client-ipv6",
            Kind::Text(value::ipv6),
            "",
            "IPv6 address clients should use, if another than nodes do.",
        ),
        row("cluster-announce-port", PORT, "0", "Port to announce; 0 means port."),
        row("cluster-announce-tls-port", PORT, "0", "TLS port to announce; 0 means tls-port."),
        row("cluster-announce-client-port", PORT, "0", "Port clients should use, if another than nodes do."),
        row(
            "cluster-announce-client-tls-port",
            PORT,
            "0",
            "TLS port clients should use, if another than nodes do.",
        ),
        row("cluster-announce-bus-port", PORT, "0", "Port for nodes to announce; 0 means cluster-port."),
        row("cluster-announce-hostname", Kind::Text(value::host_name), "", "Host name that clients are told."),
        row(
            "cluster-announce-human-nodename",
            Kind::Text(value::node_name),
            "",
            "Name of this node in the log.",
        )
        .inert(),
        row(
            "cluster-preferred-endpoint-type",
            Kind::Enum(&["ip", "hostname", "unknown-endpoint"]),
            "ip",
            "What this node's clients are told to connect to: each node's address, its cluster-announce-hostname, or the \
             host that they use already.",
        ),
        row("cluster-require-full-coverage", BOOL, "yes", "Stop serving when a slot has no node.").inert(),
        row("cluster-allow-reads-when-down", BOOL, "no", "Serve reads while the cluster is down.").inert(),
        row(
            "cluster-allow-pubsubshard-when-down",
            BOOL,
            "yes",
            "Serve sharded Pub/Sub while the cluster is down.",
        )
        .inert(),
        row("cluster-allow-replica-migration", BOOL, "yes", "Let replicas move to primaries that have none.")
            .inert(),
        row("cluster-migration-barrier", COUNT31, "1", "Replicas a primary keeps when one moves.").inert(),
        row("cluster-replica-no-failover", BOOL, "no", "Never promote this node by itself.")
            .alias("cluster-slave-no-failover")
            .inert(),
        row("cluster-replica-validity-factor", COUNT31, "10", "How old a copy may be that is promoted.")
            .alias("cluster-slave-validity-factor")
            .inert(),
        row("cluster-manual-failover-timeout", ONE31, "5000", "Milliseconds a planned hand-over may take.")
            .inert(),
        row(
            "cluster-link-sendbuf-limit",
            BYTES,
            "0",
            "Bytes that may wait on a link to a peer; 0 sets no limit.",
        )
        .inert(),
        row("cluster-slot-stats-enabled", BOOL, "no", "Keep statistics for every slot.").inert(),
        row("cluster-slot-migration-log-max-len", COUNT63, "1000", "Moves of slots kept for looking up.")
            .inert(),
        row(
            "slot-migration-max-failover-repl-bytes",
            Kind::Memory { min: -1, max: i64::MAX },
            "0",
            "Bytes that may still be missing when a slot changes hands; -1 sets no limit.",
        )
        .inert(),
        row("cluster-compatibility-sample-ratio", Kind::Int { min: 0, max: 100 }, "0", "Percentage of commands checked for use in a cluster.").inert(),
        row("cluster-slot-migration-handoff-max-lag-bytes", BYTES, "1mb", "Bytes a moving slot may lag before writes pause.").inert(),
        row("cluster-slot-migration-write-pause-timeout", COUNT63, "10000", "Milliseconds they may pause.").inert(),
        row("cluster-slot-migration-sync-buffer-drain-timeout", COUNT63, "60000", "Milliseconds to apply the rest.").hidden().inert(),
        row("cluster-slot-migration-max-archived-tasks", ONE31, "32", "Finished moves that are kept.").hidden().inert(),
        row("cluster-blacklist-ttl", COUNT63, "60", "Seconds a forgotten node is not let in again.").inert(),
        row(
            "cluster-message-gossip-perc",
            Kind::Int { min: 1, max: 100 },
            "10",
            "Nodes a heartbeat tells of.",
        )
        .hidden()
        .inert(),
        row("cluster-ping-interval", COUNT63, "0", "Milliseconds between heartbeats.").hidden().inert(),
        row(
            "auto-failover-on-shutdown",
            BOOL,
            "no",
            "Hand over before shutting down. Here that always happens.",
        )
        .inert(),
    ],
};

pub(super) const REPLICATION: Group = Group {
    title: "Replication",
    rows: &[
        row(
            "replicaof",
            Kind::Words(value::primary_address),
            "no one",
            "A Redis or Valkey to follow: <host> <port>, or no one. Its data replaces all keys. In a cluster, \
             this counts only at the node that founds it; later, use REPLICAOF.",
        )
        .alias("slaveof")
        .immutable(),
        row("primaryauth", TEXT, "", "Password at the server that replicaof names.").alias("masterauth").sensitive(),
        row("primaryuser", TEXT, "", "User at the server that replicaof names.").alias("masteruser").sensitive(),
        row("replica-serve-stale-data", BOOL, "yes", "Serve reads while the link of replicaof is down, or its full sync is not done; with no, this node answers MASTERDOWN.")
            .alias("slave-serve-stale-data"),
        row("replica-read-only", BOOL, "yes", "Refuse writes to a copy.").alias("slave-read-only").inert(),
        row("replica-ignore-maxmemory", BOOL, "yes", "Evict nothing while replicaof is set: the import stops if the data does not fit.")
            .alias("slave-ignore-maxmemory"),
        row("replica-ignore-disk-write-errors", BOOL, "no", "Go on after a copy could not write to disk.")
            .inert(),
        row("replica-priority", COUNT31, "100", "Lower numbers are promoted first; 0 never.")
            .alias("slave-priority")
            .inert(),
        row("replica-announced", BOOL, "yes", "Let the Sentinels of the server that replicaof names list this node for their clients."),
        row("replica-announce-ip", TEXT, "", "Address announced to the server that replicaof names.")
            .alias("slave-announce-ip"),
        row("replica-announce-port", PORT, "0", "Port announced to the server that replicaof names; 0 means port.")
            .alias("slave-announce-port"),
        row(
            "min-replicas-to-write",
            COUNT31,
            "0",
            "Refuse writes (NOREPLICAS) if fewer replicas are in sync. With 0, writes continue while \
             only one copy is left.",
        )
        .alias("min-slaves-to-write")
        .shared(),
        row("min-replicas-max-lag", COUNT31, "10", "Seconds a copy may lag and still count.")
            .alias("min-slaves-max-lag")
            .inert(),
        row("repl-timeout", ONE31, "60", "Seconds of silence after which the link of replicaof, or of an external replica, is closed."),
        row("repl-ping-replica-period", ONE31, "10", "Seconds between the pings to an external replica.")
            .alias("repl-ping-slave-period"),
        row(
            "repl-backlog-size",
            Kind::Memory { min: 1, max: i64::MAX },
            "10mb",
            "Bytes of writes that an external replica may miss without needing a full sync; at least 16kb.",
        )
        .clamp(16 * 1024, i64::MAX),
        row("repl-backlog-ttl", COUNT63, "3600", "Seconds for which they are kept for it; 0 means for ever."),
        row(
            "repl-dialect",
            Kind::Enum(&["auto", "common", "redis", "valkey"]),
            "auto",
            "How the TTLs of hash fields are sent to an external replica that does not tell its version. With auto, it gets them \
             in a full sync, which fails before Redis 7.4. With common, they are left out.",
        ),
        row(
            "repl-modules",
            Kind::Enum(&["auto", "yes", "no"]),
            "auto",
            "Whether an external replica is sent JSON documents and Bloom filters, for which it needs Redis's modules. With auto, \
             Redis 8 is, and replication to others stops at the first such key. With no, they are left out.",
        ),
        row(
            "repl-disable-tcp-nodelay",
            BOOL,
            "no",
            "Gather small packets to copies: less traffic, more delay.",
        )
        .inert(),
        row("repl-diskless-sync", BOOL, "yes", "Send a snapshot to a copy without writing a file first.")
            .inert(),
        row("repl-diskless-sync-delay", COUNT31, "5", "Seconds to wait for more copies to join in.").inert(),
        row("repl-diskless-sync-max-replicas", COUNT31, "0", "Copies that end the wait; 0 means none do.")
            .inert(),
        row(
            "repl-mptcp",
            Kind::OnlyNo(value::NO_MPTCP),
            "no",
            "Use Multipath TCP on links that carry copies.",
        )
        .change(Mutability::Startup)
        .inert(),
        row(
            "repl-diskless-load",
            Kind::Enum(&["disabled", "on-empty-db", "swapdb", "flush-before-load"]),
            "disabled",
            "When a copy loads straight from the socket.",
        )
        .change(Mutability::NotWhileLoading)
        .inert(),
        row(
            "replica-full-sync-buffer-limit",
            BYTES,
            "0",
            "Bytes of a source's writes that an import buffers while it loads the snapshot; 0 sets no limit.",
        ),
        row("repl-rdb-channel", BOOL, "yes", "Send a snapshot on a link of its own.").hidden().inert(),
        row("dual-channel-replication-enabled", BOOL, "no", "Send snapshot and writes side by side.").inert(),
        row(
            "propagation-error-behavior",
            Kind::Enum(&["ignore", "panic", "panic-on-replicas"]),
            "ignore",
            "With panic, a node does not start from a log of Redis in which a command fails. An import stops at such a command in any case.",
        ),
    ],
};
