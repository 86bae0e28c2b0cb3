//! Constants for the directives that the program uses: `config.int(id::MAXMEMORY)`.
//!
//! A misspelt name causes a build error. Directives that exist only for compatibility need no constant.
#![expect(missing_docs, reason = "the row of each directive documents it")]

use super::table::Id;

pub const BIND: Id = Id::of("bind");
#[doc(hidden)]
pub const BIND_SOURCE_ADDR: Id = Id::of("bind-source-addr");
pub const PORT: Id = Id::of("port");
pub const MEMCACHED_PORT: Id = Id::of("memcached-port");
pub const MEMCACHED_UNIXSOCKET: Id = Id::of("memcached-unixsocket");
pub const MEMCACHED_AUTH_FILE: Id = Id::of("memcached-auth-file");
pub const MEMCACHED_FLUSH_ALL: Id = Id::of("memcached-flush-all");
pub const MEMCACHED_SHUTDOWN: Id = Id::of("memcached-shutdown");
pub const MEMCACHED_MAX_ITEM_SIZE: Id = Id::of("memcached-max-item-size");
pub const ADMIN_PORT: Id = Id::of("admin-port");
#[doc(hidden)]
pub const ADMIN_HOSTS: Id = Id::of("admin-hosts");
#[doc(hidden)]
pub const ADMIN_WITHOUT_PASSWORD: Id = Id::of("admin-without-password");
pub const PROTECTED_MODE: Id = Id::of("protected-mode");
pub const TCP_BACKLOG: Id = Id::of("tcp-backlog");
pub const TCP_KEEPALIVE: Id = Id::of("tcp-keepalive");
pub const TIMEOUT: Id = Id::of("timeout");
pub const UNIXSOCKET: Id = Id::of("unixsocket");
pub const UNIXSOCKETPERM: Id = Id::of("unixsocketperm");
pub const UNIXSOCKETGROUP: Id = Id::of("unixsocketgroup");
pub const TLS_PORT: Id = Id::of("tls-port");
pub const MEMCACHED_TLS_PORT: Id = Id::of("memcached-tls-port");
pub const TLS_CERT_FILE: Id = Id::of("tls-cert-file");
pub const TLS_KEY_FILE: Id = Id::of("tls-key-file");
pub const TLS_CLIENT_CERT_FILE: Id = Id::of("tls-client-cert-file");
pub const TLS_CLIENT_KEY_FILE: Id = Id::of("tls-client-key-file");
pub const TLS_CA_CERT_FILE: Id = Id::of("tls-ca-cert-file");
pub const TLS_CA_CERT_DIR: Id = Id::of("tls-ca-cert-dir");
pub const TLS_AUTH_CLIENTS: Id = Id::of("tls-auth-clients");
pub const TLS_CLUSTER: Id = Id::of("tls-cluster");
#[doc(hidden)]
pub const TLS_AUTO_RELOAD_INTERVAL: Id = Id::of("tls-auto-reload-interval");
pub const TLS_PROTOCOLS: Id = Id::of("tls-protocols");
pub const TLS_CIPHERSUITES: Id = Id::of("tls-ciphersuites");
pub const TLS_PREFER_SERVER_CIPHERS: Id = Id::of("tls-prefer-server-ciphers");
pub const TLS_SESSION_CACHING: Id = Id::of("tls-session-caching");
#[doc(hidden)]
pub const TLS_KEY_FILE_PASS: Id = Id::of("tls-key-file-pass");
#[doc(hidden)]
pub const TLS_CLIENT_KEY_FILE_PASS: Id = Id::of("tls-client-key-file-pass");
#[doc(hidden)]
pub const TLS_AUTH_CLIENTS_USER: Id = Id::of("tls-auth-clients-user");
#[doc(hidden)]
pub const TLS_CIPHERS: Id = Id::of("tls-ciphers");
#[doc(hidden)]
pub const TLS_SESSION_CACHE_TIMEOUT: Id = Id::of("tls-session-cache-timeout");
pub const WORKERS: Id = Id::of("workers");
pub const DATABASES: Id = Id::of("databases");
pub const DIR: Id = Id::of("dir");
pub const APPENDONLY: Id = Id::of("appendonly");
pub const APPENDDIRNAME: Id = Id::of("appenddirname");
pub const APPENDFILENAME: Id = Id::of("appendfilename");
pub const APPENDFSYNC: Id = Id::of("appendfsync");
pub const NO_APPENDFSYNC_ON_REWRITE: Id = Id::of("no-appendfsync-on-rewrite");
pub const AUTO_AOF_REWRITE_PERCENTAGE: Id = Id::of("auto-aof-rewrite-percentage");
pub const AUTO_AOF_REWRITE_MIN_SIZE: Id = Id::of("auto-aof-rewrite-min-size");
pub const AOF_LOAD_TRUNCATED: Id = Id::of("aof-load-truncated");
pub const AOF_LOAD_CORRUPT_TAIL_MAX_SIZE: Id = Id::of("aof-load-corrupt-tail-max-size");
pub const CLUSTER_DISK_TIMEOUT: Id = Id::of("cluster-disk-timeout");
pub const PIDFILE: Id = Id::of("pidfile");
pub const DAEMONIZE: Id = Id::of("daemonize");
pub const RUN_AS_USER: Id = Id::of("run-as-user");
pub const SUPERVISED: Id = Id::of("supervised");
pub const SHUTDOWN_TIMEOUT: Id = Id::of("shutdown-timeout");
pub const HZ: Id = Id::of("hz");
pub const AVAILABILITY_ZONE: Id = Id::of("availability-zone");
pub const DISABLE_THP: Id = Id::of("disable-thp");
pub const OOM_SCORE_ADJ: Id = Id::of("oom-score-adj");
pub const OOM_SCORE_ADJ_VALUES: Id = Id::of("oom-score-adj-values");
pub const LOGLEVEL: Id = Id::of("loglevel");
pub const LOGFILE: Id = Id::of("logfile");
#[doc(hidden)]
pub const LOG_FORMAT: Id = Id::of("log-format");
#[doc(hidden)]
pub const LOG_TIMESTAMP_FORMAT: Id = Id::of("log-timestamp-format");
pub(crate) const SET_PROC_TITLE: Id = Id::of("set-proc-title");
#[doc(hidden)]
pub const PROC_TITLE_TEMPLATE: Id = Id::of("proc-title-template");
pub(crate) const HIDE_USER_DATA_FROM_LOG: Id = Id::of("hide-user-data-from-log");
#[doc(hidden)]
pub const SYSLOG_ENABLED: Id = Id::of("syslog-enabled");
#[doc(hidden)]
pub const SYSLOG_IDENT: Id = Id::of("syslog-ident");
#[doc(hidden)]
pub const SYSLOG_FACILITY: Id = Id::of("syslog-facility");
pub const REQUIREPASS: Id = Id::of("requirepass");
pub const ACLFILE: Id = Id::of("aclfile");
pub const ACLLOG_MAX_LEN: Id = Id::of("acllog-max-len");
pub const ACL_PUBSUB_DEFAULT: Id = Id::of("acl-pubsub-default");
pub const ENABLE_PROTECTED_CONFIGS: Id = Id::of("enable-protected-configs");
pub const ENABLE_DEBUG_COMMAND: Id = Id::of("enable-debug-command");
pub const MAXCLIENTS: Id = Id::of("maxclients");
pub const MAXMEMORY_CLIENTS: Id = Id::of("maxmemory-clients");
pub const CLIENT_QUERY_BUFFER_LIMIT: Id = Id::of("client-query-buffer-limit");
pub const PROTO_MAX_BULK_LEN: Id = Id::of("proto-max-bulk-len");
pub const TRACKING_TABLE_MAX_KEYS: Id = Id::of("tracking-table-max-keys");
pub const MIN_REPLICAS_TO_WRITE: Id = Id::of("min-replicas-to-write");
pub const IMPORT_MODE: Id = Id::of("import-mode");
#[doc(hidden)]
pub const CACHE: Id = Id::of("cache");
#[doc(hidden)]
pub const CACHE_ALLOWANCE: Id = Id::of("cache-allowance");
#[doc(hidden)]
pub const CACHE_PORT_OFFSET: Id = Id::of("cache-port-offset");
pub const MAXMEMORY: Id = Id::of("maxmemory");
pub const MAXMEMORY_POLICY: Id = Id::of("maxmemory-policy");
pub const MAXMEMORY_SAMPLES: Id = Id::of("maxmemory-samples");
#[doc(hidden)]
pub const COMPRESSION: Id = Id::of("compression");
#[doc(hidden)]
pub const ACTIVEDEFRAG: Id = Id::of("activedefrag");
#[doc(hidden)]
pub const ACTIVE_DEFRAG_IGNORE_BYTES: Id = Id::of("active-defrag-ignore-bytes");
#[doc(hidden)]
pub const ACTIVE_DEFRAG_THRESHOLD_LOWER: Id = Id::of("active-defrag-threshold-lower");
#[doc(hidden)]
pub const ACTIVE_DEFRAG_THRESHOLD_UPPER: Id = Id::of("active-defrag-threshold-upper");
#[doc(hidden)]
pub const ACTIVE_DEFRAG_CYCLE_MIN: Id = Id::of("active-defrag-cycle-min");
#[doc(hidden)]
pub const ACTIVE_DEFRAG_CYCLE_MAX: Id = Id::of("active-defrag-cycle-max");
#[doc(hidden)]
pub const ACTIVE_DEFRAG_CYCLE_US: Id = Id::of("active-defrag-cycle-us");
pub const LFU_LOG_FACTOR: Id = Id::of("lfu-log-factor");
pub const LFU_DECAY_TIME: Id = Id::of("lfu-decay-time");
pub const LAZYFREE_LAZY_EXPIRE: Id = Id::of("lazyfree-lazy-expire");
pub const LAZYFREE_LAZY_SERVER_DEL: Id = Id::of("lazyfree-lazy-server-del");
pub const LAZYFREE_LAZY_USER_DEL: Id = Id::of("lazyfree-lazy-user-del");
pub const LAZYFREE_LAZY_USER_FLUSH: Id = Id::of("lazyfree-lazy-user-flush");
pub const HASH_MAX_LISTPACK_ENTRIES: Id = Id::of("hash-max-listpack-entries");
pub const HASH_MAX_LISTPACK_VALUE: Id = Id::of("hash-max-listpack-value");
pub const LIST_MAX_LISTPACK_SIZE: Id = Id::of("list-max-listpack-size");
pub const LIST_COMPRESS_DEPTH: Id = Id::of("list-compress-depth");
pub const SET_MAX_INTSET_ENTRIES: Id = Id::of("set-max-intset-entries");
pub const SET_MAX_LISTPACK_ENTRIES: Id = Id::of("set-max-listpack-entries");
pub const SET_MAX_LISTPACK_VALUE: Id = Id::of("set-max-listpack-value");
pub const ZSET_MAX_LISTPACK_ENTRIES: Id = Id::of("zset-max-listpack-entries");
pub const ZSET_MAX_LISTPACK_VALUE: Id = Id::of("zset-max-listpack-value");
pub const HLL_SPARSE_MAX_BYTES: Id = Id::of("hll-sparse-max-bytes");
pub const STREAM_NODE_MAX_BYTES: Id = Id::of("stream-node-max-bytes");
pub const STREAM_NODE_MAX_ENTRIES: Id = Id::of("stream-node-max-entries");
pub const BUSY_REPLY_THRESHOLD: Id = Id::of("busy-reply-threshold");
pub const SLOWLOG_LOG_SLOWER_THAN: Id = Id::of("slowlog-log-slower-than");
pub const SLOWLOG_MAX_LEN: Id = Id::of("slowlog-max-len");
#[doc(hidden)]
pub const SLOWLOG_ENTRY_MAX_ARGC: Id = Id::of("slowlog-entry-max-argc");
#[doc(hidden)]
pub const SLOWLOG_ENTRY_MAX_STRING_LEN: Id = Id::of("slowlog-entry-max-string-len");
pub const COMMANDLOG_REQUEST_LARGER_THAN: Id = Id::of("commandlog-request-larger-than");
pub const COMMANDLOG_LARGE_REQUEST_MAX_LEN: Id = Id::of("commandlog-large-request-max-len");
pub const COMMANDLOG_REPLY_LARGER_THAN: Id = Id::of("commandlog-reply-larger-than");
pub const COMMANDLOG_LARGE_REPLY_MAX_LEN: Id = Id::of("commandlog-large-reply-max-len");
pub const LATENCY_MONITOR_THRESHOLD: Id = Id::of("latency-monitor-threshold");
pub const LATENCY_TRACKING: Id = Id::of("latency-tracking");
pub const LATENCY_TRACKING_INFO_PERCENTILES: Id = Id::of("latency-tracking-info-percentiles");
pub const NOTIFY_KEYSPACE_EVENTS: Id = Id::of("notify-keyspace-events");
pub const RDB_VERSION_CHECK: Id = Id::of("rdb-version-check");
#[doc(hidden)]
pub const SKIP_UNKNOWN_TYPES: Id = Id::of("skip-unknown-types");
#[doc(hidden)]
pub const IMPORT_ALLOW_EVICTION: Id = Id::of("import-allow-eviction");
pub const SAVE: Id = Id::of("save");
pub const DBFILENAME: Id = Id::of("dbfilename");
pub const RDBCOMPRESSION: Id = Id::of("rdbcompression");
pub const RDBCHECKSUM: Id = Id::of("rdbchecksum");
pub const RDB_DIALECT: Id = Id::of("rdb-dialect");
pub const RDB_SAVE_INCREMENTAL_FSYNC: Id = Id::of("rdb-save-incremental-fsync");
pub const STOP_WRITES_ON_BGSAVE_ERROR: Id = Id::of("stop-writes-on-bgsave-error");
pub const RDB_KEY_SAVE_DELAY: Id = Id::of("rdb-key-save-delay");
pub const KEY_LOAD_DELAY: Id = Id::of("key-load-delay");
pub const LOADING_PROCESS_EVENTS_INTERVAL_BYTES: Id = Id::of("loading-process-events-interval-bytes");
pub const SHUTDOWN_ON_SIGINT: Id = Id::of("shutdown-on-sigint");
pub const SHUTDOWN_ON_SIGTERM: Id = Id::of("shutdown-on-sigterm");
pub const JOIN: Id = Id::of("join");
pub const COPIES: Id = Id::of("copies");
pub const REDIRECT: Id = Id::of("redirect");
pub const UNKNOWN_OUTCOME: Id = Id::of("unknown-outcome");
pub const CLUSTER_VIEW: Id = Id::of("cluster-view");
#[doc(hidden)]
pub const CLUSTER_CLIENT_PORT: Id = Id::of("cluster-client-port");
pub const ACK: Id = Id::of("ack");
#[doc(hidden)]
pub const READ_FROM: Id = Id::of("read-from");
#[doc(hidden)]
pub const GATHER_CLIENTS: Id = Id::of("gather-clients");
#[doc(hidden)]
pub const REGION_AUTO: Id = Id::of("region-auto");
#[doc(hidden)]
pub const REGION_MAX_SIZE: Id = Id::of("region-max-size");
pub const SHARDED: Id = Id::of("sharded");
pub const WITNESS: Id = Id::of("witness");
pub const GATEWAY: Id = Id::of("gateway");
pub const CLUSTER_SECRET: Id = Id::of("cluster-secret");
#[doc(hidden)]
pub const CLUSTER_SECRET_PREVIOUS: Id = Id::of("cluster-secret-previous");
pub const CLUSTER_LEASE_TIME: Id = Id::of("cluster-lease-time");
pub const CLUSTER_PORT: Id = Id::of("cluster-port");
pub const CLUSTER_ENABLED: Id = Id::of("cluster-enabled");
pub const CLUSTER_ANNOUNCE_IP: Id = Id::of("cluster-announce-ip");
pub const SENTINEL_PORT: Id = Id::of("sentinel-port");
#[doc(hidden)]
pub const STATE_SERVER_PORT: Id = Id::of("state-server-port");
#[doc(hidden)]
pub const STATE_SERVER_ALLOW: Id = Id::of("state-server-allow");
pub const SENTINEL_MASTER_NAMES: Id = Id::of("sentinel-master-names");
pub const CLUSTER_ANNOUNCE_PORT: Id = Id::of("cluster-announce-port");
pub const MAXMEMORY_EVICTION_TENACITY: Id = Id::of("maxmemory-eviction-tenacity");
pub const LAZYFREE_LAZY_EVICTION: Id = Id::of("lazyfree-lazy-eviction");
pub const CLUSTER_ANNOUNCE_BUS_PORT: Id = Id::of("cluster-announce-bus-port");
pub const CLUSTER_ANNOUNCE_TLS_PORT: Id = Id::of("cluster-announce-tls-port");
#[doc(hidden)]
pub const CLUSTER_ANNOUNCE_CLIENT_IPV4: Id = Id::of("cluster-announce-client-ipv4");
#[doc(hidden)]
pub const CLUSTER_ANNOUNCE_CLIENT_IPV6: Id = Id::of("cluster-announce-client-ipv6");
#[doc(hidden)]
pub const CLUSTER_ANNOUNCE_CLIENT_PORT: Id = Id::of("cluster-announce-client-port");
#[doc(hidden)]
pub const CLUSTER_ANNOUNCE_CLIENT_TLS_PORT: Id = Id::of("cluster-announce-client-tls-port");
#[doc(hidden)]
pub const CLUSTER_ANNOUNCE_HOSTNAME: Id = Id::of("cluster-announce-hostname");
#[doc(hidden)]
pub const CLUSTER_PREFERRED_ENDPOINT_TYPE: Id = Id::of("cluster-preferred-endpoint-type");
#[doc(hidden)]
pub const CLUSTER_REBUILD_DELAY: Id = Id::of("cluster-rebuild-delay");
#[doc(hidden)]
pub const CLUSTER_EVICT_DELAY: Id = Id::of("cluster-evict-delay");
#[doc(hidden)]
pub const CLUSTER_REPORT_STALLS: Id = Id::of("cluster-report-stalls");
#[doc(hidden)]
pub const CLUSTER_FORGET_TIMEOUT: Id = Id::of("cluster-forget-timeout");
pub const REPLICAOF: Id = Id::of("replicaof");
#[doc(hidden)]
pub const PRIMARYAUTH: Id = Id::of("primaryauth");
#[doc(hidden)]
pub const PRIMARYUSER: Id = Id::of("primaryuser");
#[doc(hidden)]
pub const TLS_REPLICATION: Id = Id::of("tls-replication");
#[doc(hidden)]
pub const REPL_TIMEOUT: Id = Id::of("repl-timeout");
#[doc(hidden)]
pub const REPL_BACKLOG_TTL: Id = Id::of("repl-backlog-ttl");
#[doc(hidden)]
pub const REPL_DIALECT: Id = Id::of("repl-dialect");
#[doc(hidden)]
pub const REPL_MODULES: Id = Id::of("repl-modules");
#[doc(hidden)]
pub const SEARCH_DEFAULT_DIALECT: Id = Id::of("search-default-dialect");
#[doc(hidden)]
pub const SEARCH_TIMEOUT: Id = Id::of("search-timeout");
#[doc(hidden)]
pub const SEARCH_ON_TIMEOUT: Id = Id::of("search-on-timeout");
#[doc(hidden)]
pub const BF_ERROR_RATE: Id = Id::of("bf-error-rate");
#[doc(hidden)]
pub const BF_INITIAL_SIZE: Id = Id::of("bf-initial-size");
#[doc(hidden)]
pub const BF_EXPANSION_FACTOR: Id = Id::of("bf-expansion-factor");
#[doc(hidden)]
pub const REPL_PING_REPLICA_PERIOD: Id = Id::of("repl-ping-replica-period");
#[doc(hidden)]
pub const REPLICA_ANNOUNCE_IP: Id = Id::of("replica-announce-ip");
#[doc(hidden)]
pub const REPLICA_FULL_SYNC_BUFFER_LIMIT: Id = Id::of("replica-full-sync-buffer-limit");
#[doc(hidden)]
pub const REPLICA_ANNOUNCE_PORT: Id = Id::of("replica-announce-port");
#[doc(hidden)]
pub const REPLICA_IGNORE_MAXMEMORY: Id = Id::of("replica-ignore-maxmemory");
#[doc(hidden)]
pub const REPLICA_SERVE_STALE_DATA: Id = Id::of("replica-serve-stale-data");
#[doc(hidden)]
pub const REPLICA_ANNOUNCED: Id = Id::of("replica-announced");
#[doc(hidden)]
pub const PROPAGATION_ERROR_BEHAVIOR: Id = Id::of("propagation-error-behavior");
pub const REPL_BACKLOG_SIZE: Id = Id::of("repl-backlog-size");
#[doc(hidden)]
pub const UPSTREAM: Id = Id::of("upstream");
#[doc(hidden)]
pub const UPSTREAM_MODE: Id = Id::of("upstream-mode");
#[doc(hidden)]
pub const UPSTREAM_WRITES: Id = Id::of("upstream-writes");
pub(crate) const UPSTREAM_HASH: Id = Id::of("upstream-hash");
pub(crate) const UPSTREAM_DISTRIBUTION: Id = Id::of("upstream-distribution");
pub(crate) const UPSTREAM_HASH_TAG: Id = Id::of("upstream-hash-tag");
pub(crate) const UPSTREAM_TIMEOUT: Id = Id::of("upstream-timeout");
#[doc(hidden)]
pub const UPSTREAM_AUTH: Id = Id::of("upstream-auth");
#[doc(hidden)]
pub const UPSTREAM_SENTINEL_AUTH: Id = Id::of("upstream-sentinel-auth");
pub(crate) const UPSTREAM_KEY_PREFIX: Id = Id::of("upstream-key-prefix");
pub(crate) const UPSTREAM_EJECT: Id = Id::of("upstream-eject");
pub(crate) const UPSTREAM_READ_REPLICAS: Id = Id::of("upstream-read-replicas");
#[doc(hidden)]
pub const UPSTREAM_TLS: Id = Id::of("upstream-tls");
