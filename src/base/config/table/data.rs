//! Directives for the data: memory, encodings, keys and files.

use super::{BOOL, BYTES, COUNT31, COUNT63, Group, INT32, Kind, Mutability, OR_NEVER, row};
use crate::config::{upstream, value};

pub(super) const MEMORY: Group = Group {
    title: "Memory and eviction",
    rows: &[
        row("maxmemory", BYTES, "0", "Bytes of data this node may hold, or a share of the memory of its container or machine, such as 75%; 0 sets no limit."),
        row(
            "maxmemory-policy",
            Kind::Enum(&[
                "volatile-lru",
                "volatile-lfu",
                "volatile-random",
                "volatile-ttl",
                "volatile-lrm",
                "volatile-adaptive",
                "allkeys-lru",
                "allkeys-lfu",
                "allkeys-random",
                "allkeys-lrm",
                "allkeys-adaptive",
                "noeviction",
            ]),
            "noeviction",
            "What to evict when maxmemory is reached: among all keys or only those with a time to live, and by \
             which order; noeviction refuses writes instead. For a cache, allkeys-adaptive misses least: it learns from \
             the requests how much recency, frequency and size matter.",
        ).shared(),
        row("maxmemory-samples", Kind::Int { min: 1, max: 64 }, "5", "Keys looked at to find one to evict."),
        row(
            "maxmemory-eviction-tenacity",
            Kind::Int { min: 0, max: 100 },
            "10",
            "How long a command may evict for before it is run, from 0 to 100 (no bound); at 10 it is 0.5 ms.",
        ),
        row("lfu-log-factor", COUNT31, "10", "How slowly the frequency counter of an entry grows.").shared(),
        row("lfu-decay-time", COUNT31, "1", "Minutes after which an entry's frequency counter is lowered.").shared(),
        row(
            "active-expire-effort",
            Kind::Int { min: 1, max: 10 },
            "1",
            "How eagerly expired keys nobody asks for are removed, from 1 to 10.",
        )
        .inert(),
        row("key-memory-histograms", BOOL, "no", "Keep histograms of the memory that keys take.").inert(),
        row("lazyexpire-nested-arbitrary-keys", BOOL, "yes", "Let SCAN and RANDOMKEY expire keys in transactions.").hidden().inert(),
        row("activerehashing", BOOL, "yes", "Grow tables in idle moments too.").inert(),
        row(
            "compression",
            BOOL,
            "no",
            "Store strings compressed where that saves memory, with a dictionary that each node trains on them. Clients \
             see no difference.",
        )
        .shared(),
        row("import-mode", BOOL, "no", "Do not expire or evict keys while another server's data comes in.").shared(),
    ],
};

pub(super) const CACHES: Group = Group {
    title: "Named caches",
    rows: &[
        row(
            "cache",
            Kind::Caches,
            "",
            "A database with a name and its own rules, one line for each: cache sessions db=1 maxmemory=2gb ttl=20m. \
             The settings are db, maxmemory, policy, ttl, sliding, ack, sharded, replicated, tombstone, stale, keys, \
             read-from, compression, port, memcached-port and state-server-port; see docs/caches.md.",
        )
        .shared(),
        row(
            "cache-allowance",
            Kind::Words(crate::config::allowance::normalize),
            "",
            "Set by a restore into too few nodes: name:quota:bytes:nodes lets a cache with that quota take so many bytes \
             on each node until there are so many nodes; see docs/backup.md.",
        )
        .shared(),
        row(
            "cache-port-offset",
            super::PORT,
            "0",
            "Added to the ports of all caches at this node, so that several nodes on one machine each have their own.",
        ),
    ],
};

pub(super) const UPSTREAM: Group = Group {
    title: "Upstream servers",
    rows: &[
        row(
            "upstream",
            Kind::Words(upstream::servers),
            "",
            "The servers that this cache stands in front of: memcached, redis, redis-cluster or redis-sentinel NAME, then \
             host:port[:weight][=name] for each. A named cache takes these directives as settings; see docs/proxy.md.",
        )
        .shared(),
        row(
            "upstream-mode",
            Kind::Enum(&["warm", "proxy"]),
            "warm",
            "Whether the data is here, and misses are fetched from the servers, or stays at the servers.",
        )
        .shared(),
        row(
            "upstream-writes",
            Kind::Enum(&["remove", "copy"]),
            "copy",
            "Whether a write in warm mode removes its key at the servers, or is made there too.",
        )
        .shared(),
        row(
            "upstream-hash",
            Kind::Enum(&[
                "fnv1a_64", "fnv1_64", "fnv1a_32", "fnv1_32", "one_at_a_time", "md5", "crc16", "crc32", "crc32a",
                "hsieh", "murmur", "jenkins",
            ]),
            "fnv1a_64",
            "The hash function with which the old client has placed the keys, as twemproxy calls it.",
        )
        .shared(),
        row(
            "upstream-distribution",
            Kind::Enum(&["ketama", "modula", "random", "libmemcached-modula", "libmemcached-consistent", "all"]),
            "ketama",
            "How a key's hash chooses its server. With all, warm mode asks every server.",
        )
        .shared(),
        row(
            "upstream-hash-tag",
            Kind::Text(upstream::hash_tag),
            "",
            "Two characters, such as {}: if a key has something between them, only that is hashed.",
        )
        .shared(),
        row(
            "upstream-key-prefix",
            Kind::Words(upstream::key_prefixes),
            "",
            "Beginnings of keys that are not hashed, as with PHP's OPT_PREFIX_KEY.",
        )
        .shared(),
        row("upstream-eject", BOOL, "no", "In proxy mode, a failing server's keys go to the others. It returns without those that have changed.")
            .shared(),
        row("upstream-read-replicas", BOOL, "no", "In proxy mode, reads may go to the replicas of Redis servers.")
            .shared(),
        row(
            "upstream-timeout",
            Kind::Int { min: 1, max: 86_400_000 },
            "1000",
            "Milliseconds after which a request to a server fails.",
        )
        .shared(),
        row(
            "upstream-auth",
            Kind::Words(upstream::login),
            "",
            "The password for the servers, or a user and a password.",
        )
        .sensitive()
        .shared(),
        row(
            "upstream-sentinel-auth",
            Kind::Words(upstream::login),
            "",
            "The password for the Sentinels, or a user and a password. Without it, a Sentinel that asks for one gets upstream-auth.",
        )
        .sensitive()
        .shared(),
        row("upstream-tls", BOOL, "no", "Connect to the servers with TLS, as the tls- directives set it up.")
            .shared(),
    ],
};

pub(super) const LAZY_FREE: Group = Group {
    title: "Freeing memory in the background",
    rows: &[
        row("lazyfree-lazy-eviction", BOOL, "yes", "Free evicted values in the background."),
        row("lazyfree-lazy-expire", BOOL, "yes", "Free expired values in the background."),
        row("lazyfree-lazy-server-del", BOOL, "yes", "Free overwritten values in the background."),
        row("lazyfree-lazy-user-del", BOOL, "yes", "Make DEL free values as UNLINK does."),
        row("lazyfree-lazy-user-flush", BOOL, "yes", "Make FLUSHALL and FLUSHDB free in the background."),
        row("replica-lazy-flush", BOOL, "yes", "Free a copy's old data in the background.")
            .alias("slave-lazy-flush")
            .inert(),
    ],
};

pub(super) const DEFRAGMENTATION: Group = Group {
    title: "Defragmentation",
    rows: &[
        row(
            "activedefrag",
            BOOL,
            "yes",
            "Move data out of sparsely used pages, and return those to the system.",
        ),
        row(
            "active-defrag-ignore-bytes",
            Kind::Memory { min: 1, max: i64::MAX },
            "4mb",
            "Unused memory that is always tolerated.",
        ),
        row(
            "active-defrag-threshold-lower",
            Kind::Int { min: 0, max: 1000 },
            "10",
            "Unused memory that is tolerated, as a percentage of that in use.",
        ),
        row(
            "active-defrag-threshold-upper",
            Kind::Int { min: 0, max: 1000 },
            "100",
            "The percentage from which moving data takes the most time.",
        ),
        row(
            "active-defrag-cycle-min",
            Kind::Int { min: 1, max: 99 },
            "1",
            "Least percentage of a worker's time for moving data.",
        ),
        row(
            "active-defrag-cycle-max",
            Kind::Int { min: 1, max: 99 },
            "25",
            "Greatest percentage of a worker's time for moving data.",
        ),
        row(
            "active-defrag-cycle-us",
            Kind::Int { min: 0, max: 100_000 },
            "500",
            "Microseconds for which a worker moves data before it serves clients again.",
        ),
        row(
            "active-defrag-max-scan-fields",
            Kind::Int { min: 1, max: i64::MAX },
            "1000",
            "Fields above which a key is treated in parts.",
        )
        .inert(),
        row("jemalloc-bg-thread", BOOL, "yes", "Give memory back from a thread of the allocator.").inert(),
    ],
};

pub(super) const ENCODINGS: Group = Group {
    title: "Compact encodings",
    rows: &[
        row("hash-max-listpack-entries", COUNT63, "512", "Fields a hash may have in its compact form.")
            .shared()
            .alias("hash-max-ziplist-entries"),
        row("hash-max-listpack-value", BYTES, "64", "Bytes a field or value may have there.")
            .shared()
            .alias("hash-max-ziplist-value"),
        row(
            "list-max-listpack-size",
            INT32,
            "-2",
            "Elements a list node may have; from -1 to -5 its bytes instead: 4, 8, 16, 32 or 64 kb.",
        )
        .shared()
        .alias("list-max-ziplist-size"),
        row(
            "list-compress-depth",
            COUNT31,
            "0",
            "Nodes left uncompressed at each end of a list; 0 compresses none.",
        )
        .shared(),
        row(
            "set-max-intset-entries",
            COUNT63,
            "512",
            "Members a set of integers may have in its compact form.",
        )
        .shared(),
        row("set-max-listpack-entries", COUNT63, "128", "Members a small set may have in its compact form.")
            .shared(),
        row("set-max-listpack-value", COUNT63, "64", "Bytes a member may have there.").shared(),
        row(
            "zset-max-listpack-entries",
            COUNT63,
            "128",
            "Members a sorted set may have in its compact form.",
        )
        .shared()
        .alias("zset-max-ziplist-entries"),
        row("zset-max-listpack-value", BYTES, "64", "Bytes a member may have there.")
            .shared()
            .alias("zset-max-ziplist-value"),
        row("hll-sparse-max-bytes", BYTES, "3000", "Bytes a HyperLogLog may have in its sparse form.")
            .shared(),
        row(
            "bf-error-rate",
            Kind::Words(value::error_rate),
            "0.01",
            "The share of false positives of a Bloom filter that is made without one, at most 0.25.",
        )
        .shared(),
        row("bf-initial-size", Kind::Int { min: 1, max: 1 << 30 }, "100", "Its capacity.").shared(),
        row(
            "bf-expansion-factor",
            Kind::Int { min: 0, max: 32768 },
            "2",
            "How much larger each further sub-filter is; with 0, it does not grow.",
        )
        .shared(),
        row(
            "array-slice-size",
            Kind::Int { min: 256, max: 65536 },
            "4096",
            "Indexes in a slice of an array.",
        )
        .inert(),
        row(
            "array-sparse-kmax",
            Kind::Int { min: 0, max: 256 },
            "10",
            "Elements above which a slice becomes dense.",
        )
        .inert(),
        row(
            "array-sparse-kmin",
            Kind::Int { min: 0, max: 256 },
            "5",
            "Elements below which a slice becomes sparse.",
        )
        .inert(),
        row("vset-force-single-threaded-execution", BOOL, "no", "Search vector sets without threads.")
            .inert(),
        row(
            "stream-idmp-duration",
            Kind::Int { min: 1, max: 86_400 },
            "100",
            "Seconds a stream remembers a message; XCFGSET sets it.",
        )
        .inert(),
        row(
            "stream-idmp-maxsize",
            Kind::Int { min: 1, max: 10_000 },
            "100",
            "Messages a stream remembers per producer.",
        )
        .inert(),
        row("stream-node-max-bytes", BYTES, "4096", "Bytes a stream node may have; 0 sets no limit.")
            .shared(),
        row("stream-node-max-entries", COUNT63, "100", "Entries a stream node may have; 0 sets no limit.")
            .shared(),
    ],
};

pub(super) const SCRIPTS_AND_EVENTS: Group = Group {
    title: "Scripts, slow log, latency, events",
    rows: &[
        row(
            "busy-reply-threshold",
            COUNT63,
            "5000",
            "Milliseconds after which a running script makes other clients get BUSY; 0 never does.",
        )
        .alias("lua-time-limit"),
        row("lua-enable-insecure-api", BOOL, "no", "Offer getfenv, setfenv and newproxy to scripts.").alias("lua-enable-deprecated-api").hidden().inert(),
        row("search-default-dialect", Kind::Int { min: 1, max: 4 }, "1", "The dialect of a query without DIALECT. Valkey's is 2.").shared(),
        row(
            "search-timeout",
            OR_NEVER,
            "-1",
            "Milliseconds for a search without TIMEOUT; 0 sets no limit. -1 is a minute, but no limit in a transaction or script.",
        )
        .shared(),
        row(
            "search-on-timeout",
            Kind::Enum(&["fail", "return"]),
            "fail",
            "Whether a search that runs out of time fails, or returns what it has found.",
        )
        .shared(),
        row(
            "slowlog-log-slower-than",
            OR_NEVER,
            "10000",
            "Microseconds a command must take to be logged as slow; 0 logs all, -1 none.",
        )
        .alias("commandlog-execution-slower-than"),
        row("slowlog-max-len", COUNT63, "128", "Slow commands kept.")
            .alias("commandlog-slow-execution-max-len"),
        row("slowlog-entry-max-argc", Kind::Int { min: 2, max: i32::MAX as i64 }, "32", "Arguments kept of a slow command."),
        row("slowlog-entry-max-string-len", Kind::Int { min: 1, max: i64::MAX }, "128", "Bytes kept of each."),
        row(
            "commandlog-request-larger-than",
            OR_NEVER,
            "1048576",
            "Bytes a request must have to be logged as large; -1 logs none.",
        ),
        row("commandlog-large-request-max-len", COUNT63, "128", "Large requests kept."),
        row(
            "commandlog-reply-larger-than",
            OR_NEVER,
            "1048576",
            "Bytes a reply must have to be logged as large; -1 logs none.",
        ),
        row("commandlog-large-reply-max-len", COUNT63, "128", "Large replies kept."),
        row(
            "latency-monitor-threshold",
            COUNT63,
            "0",
            "Milliseconds an event must take for LATENCY; 0 turns it off.",
        ),
        row("latency-tracking", BOOL, "yes", "Keep a histogram of every command's latency."),
        row(
            "latency-tracking-info-percentiles",
            Kind::Words(value::percentiles),
            "50 99 99.9",
            "Percentiles INFO shows of them.",
        ),
        row(
            "notify-keyspace-events",
            Kind::EventClasses,
            "",
            "Classes of keyspace events to publish: K and E choose the channels, then g $ l s h z x e t d m n o c, or \
             A for most of them; empty publishes none. S T I V add channels that name the fields of hashes.",
        ).shared(),
    ],
};

pub(super) const SNAPSHOTS: Group = Group {
    title: "Snapshots",
    rows: &[
        row(
            "save",
            Kind::Words(value::save_points),
            "3600 1 300 100 60 10000",
            "Pairs of seconds and changes: snapshot after so many seconds if so many keys changed. A member of a \
             cluster keeps its data by its log instead, and takes snapshots too only if you set this. Empty keeps \
             nothing without appendonly.",
        )
        .reload()
        .shared(),
        row(
            "dbfilename",
            Kind::Text(value::db_file_name),
            "dump.rdb",
            "Name of the snapshot in dir, which is loaded at the start.",
        )
        .change(Mutability::Protected),
        row("rdbcompression", BOOL, "yes", "Compress texts in a snapshot."),
        row(
            "rdbchecksum",
            BOOL,
            "yes",
            "Close a snapshot with a checksum, and check that of one that is loaded.",
        )
        .immutable(),
        row(
            "rdb-dialect",
            Kind::Enum(&["redis", "valkey"]),
            "redis",
            "Which server can load a snapshot that has hash fields that expire: Redis from 7.4, or Valkey from 9.0. \
             Both load all other snapshots.",
        ),
        row(
            "rdb-version-check",
            Kind::Enum(&["strict", "relaxed"]),
            "strict",
            "Whether RESTORE refuses a dump whose version is above 81. Files and imports are never refused for their version.",
        ),
        row(
            "skip-unknown-types",
            BOOL,
            "no",
            "Leave out values of types that Shoal lacks when a file is loaded or restored and during an import, instead \
             of stopping. The log lists them.",
        )
        .shared(),
        row(
            "import-allow-eviction",
            BOOL,
            "no",
            "Let an import or a restore put keys into a database that evicts more than their source does.",
        )
        .shared(),
        row("rdb-del-sync-files", BOOL, "no", "Remove snapshots made to bring a copy up to date.").inert(),
        row("rdb-save-incremental-fsync", BOOL, "yes", "Flush a snapshot to disk as it is written."),
        row(
            "stop-writes-on-bgsave-error",
            BOOL,
            "yes",
            "With save set, refuse writes while snapshots cannot be saved.",
        ),
        row(
            "sanitize-dump-payload",
            Kind::Enum(&["no", "yes", "clients"]),
            "no",
            "Check dumped values in full before restoring them. Here they always are.",
        )
        .inert(),
        row("rdb-key-save-delay", INT32, "0", "Microseconds to wait after saving a key, for tests.").hidden(),
        row("key-load-delay", INT32, "0", "Microseconds to wait after loading a key, for tests.").hidden(),
        row(
            "loading-process-events-interval-bytes",
            Kind::Int { min: 1024, max: i32::MAX as i64 },
            "2097152",
            "Clients wait for a smaller snapshot to be loaded, and are not refused.",
        )
        .hidden(),
    ],
};

pub(super) const APPEND_ONLY_FILE: Group = Group {
    title: "Append-only file",
    rows: &[
        row(
            "appendonly",
            BOOL,
            "no",
            "Log every write to a file. A member of a cluster also does that while save is set.",
        )
        .change(Mutability::NotWhileLoading)
        .reload()
        .shared(),
        row(
            "appendfilename",
            Kind::Text(value::append_file_name),
            "appendonly.aof",
            "First part of its names.",
        )
        .immutable(),
        row(
            "appenddirname",
            Kind::Text(value::append_dir_name),
            "appendonlydir",
            "Directory of the files, in dir.",
        )
        .immutable(),
        row(
            "appendfsync",
            Kind::Enum(&["everysec", "always", "no"]),
            "everysec",
            "When to flush it to disk.",
        )
        .reload()
        .shared(),
        row(
            "no-appendfsync-on-rewrite",
            BOOL,
            "no",
            "Do not flush while the file is rewritten or a snapshot saved.",
        ),
        row(
            "auto-aof-rewrite-percentage",
            COUNT31,
            "100",
            "Growth in percent that starts a rewrite; 0 never does.",
        ),
        row("auto-aof-rewrite-min-size", BYTES, "64mb", "Size below which none starts."),
        row("aof-load-truncated", BOOL, "yes", "Start from a file that ends in the middle of a command."),
        row("aof-load-corrupt-tail-max-size", COUNT63, "0", "Damaged bytes at its end that may be cut off."),
        row("aof-use-rdb-preamble", BOOL, "yes", "Begin a rewritten file with a snapshot.").inert(),
        row("aof-rewrite-incremental-fsync", BOOL, "yes", "Flush a rewritten file as it is written.").inert(),
        row("aof-timestamp-enabled", BOOL, "no", "Write the time into the file, for recovery to a moment.")
            .inert(),
        row("aof-disable-auto-gc", BOOL, "no", "Keep files that are no longer needed.").hidden().inert(),
    ],
};
