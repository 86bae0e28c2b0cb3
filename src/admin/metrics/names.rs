//! The names of the metrics. Those that redis_exporter has keep its names and labels, so that dashboards for Redis work;
//! all others begin with `shoal_`.

/// A name and a description. It is a counter if the name ends in `_total`.
pub(super) type Metric = (&'static str, &'static str);

pub(super) const UP: Metric = ("redis_up", "Whether the node answered INFO for this scrape.");
pub(super) const READY: Metric = ("shoal_ready", "Whether the node serves clients.");
pub(super) const INSTANCE: Metric = ("redis_instance_info", "The node's version and role, in labels.");
pub(super) const START_TIME: Metric = ("redis_start_time_seconds", "When the node started, as Unix time.");
pub(super) const SLOWLOG_LENGTH: Metric = ("redis_slowlog_length", "Entries in the slow log.");
pub(super) const ERRORS: Metric = ("redis_errors_total", "Errors in all protocols, by their code.");
pub(super) const COMMANDS: Metric = ("redis_commands_total", "Calls of a command.");
pub(super) const COMMANDS_DURATION: Metric =
    ("redis_commands_duration_seconds_total", "Time spent in a command.");
pub(super) const COMMANDS_REJECTED: Metric =
    ("redis_commands_rejected_calls_total", "Calls refused before they ran.");
pub(super) const COMMANDS_FAILED: Metric =
    ("redis_commands_failed_calls_total", "Calls that returned an error.");
pub(super) const COMMAND_DURATIONS: Metric =
    ("shoal_command_duration_seconds", "How long the calls of a command ran.");
pub(super) const REQUEST_DURATIONS: Metric =
    ("shoal_request_duration_seconds", "Time from a request's arrival to its reply, with all waits.");
pub(super) const REFUSED_WRITES: Metric =
    ("shoal_refused_writes_total", "Writes refused for want of memory, a disk or replicas.");
pub(super) const OUTSIDE_QUOTAS_USED: Metric =
    ("shoal_memory_outside_quotas_used_bytes", "What counts against maxmemory, and against no quota.");
pub(super) const OUTSIDE_QUOTAS_MAX: Metric =
    ("shoal_memory_outside_quotas_max_bytes", "What the quotas leave of maxmemory.");
pub(super) const CLUSTER_STATE: Metric =
    ("redis_cluster_state", "Whether all keys are served through this node.");
pub(super) const SLOTS_OK: Metric = ("redis_cluster_slots_ok", "Slots that are served.");
pub(super) const SLOTS_PFAIL: Metric =
    ("redis_cluster_slots_pfail", "Slots whose node does not answer this one.");
pub(super) const SLOTS_FAIL: Metric = ("redis_cluster_slots_fail", "Slots that nobody serves.");
pub(super) const KNOWN_NODES: Metric = ("redis_cluster_known_nodes", "Members of the cluster.");
pub(super) const NODES_UP: Metric = ("shoal_cluster_nodes_up", "Members that run.");
pub(super) const VOTERS: Metric = ("shoal_cluster_voters", "Members that vote.");
pub(super) const VOTERS_UP: Metric = ("shoal_cluster_voters_up", "Voters that run.");
pub(super) const GATEWAYS: Metric = ("shoal_cluster_gateways", "Gateways that are connected.");
pub(super) const IS_GATEWAY: Metric = ("shoal_gateway", "Whether this is a gateway, and no member.");
pub(super) const GATEWAY_CLIENTS: Metric =
    ("shoal_gateway_clients", "Clients of a gateway, as it has told this node.");
pub(super) const LEADER: Metric = ("shoal_cluster_leader", "Whether this node leads the cluster.");
pub(super) const COPIES: Metric = ("shoal_cluster_copies", "Copies that each partition should have.");
pub(super) const PARTITIONS_SERVED: Metric = ("shoal_partitions_served", "Partitions that this node serves.");
pub(super) const PARTITIONS_COPIED: Metric =
    ("shoal_partitions_copied", "Partitions of which it is a replica.");
pub(super) const PARTITIONS_AFTER_LOSS: Metric =
    ("shoal_partitions_after_node_loss", "Partitions that it would serve or copy if another node were lost.");
pub(super) const PARTITIONS_MOVING: Metric =
    ("shoal_partitions_moving", "Partitions being copied or handed over.");
pub(super) const PARTITIONS_DEGRADED: Metric =
    ("shoal_partitions_degraded", "Partitions with too few copies.");
pub(super) const PARTITIONS_UNSERVED: Metric =
    ("shoal_partitions_unserved", "Partitions that nobody serves.");
pub(super) const PARTITIONS_BEGUN_EMPTY: Metric = (
    "shoal_partitions_begun_empty_total",
    "Partitions that began again here, empty or from a copy that was behind, as all copies in sync were lost.",
);
pub(super) const FAILOVERS: Metric = ("shoal_failovers_total", "Failovers that this node has seen.");
pub(super) const ON_PROBATION: Metric =
    ("shoal_member_on_probation", "Whether a member is kept from serving, as it keeps failing or is slow.");
pub(super) const SLOW: Metric = ("shoal_member_slow", "Whether a member is on probation for being slow.");
pub(super) const CATCH_UPS: Metric =
    ("shoal_catch_ups_total", "Copies that this node has brought up to date by the keys that differed.");
pub(super) const FULL_SYNCS: Metric = ("shoal_full_syncs_total", "Copies that it has sent whole.");
pub(super) const SYNC_BYTES: Metric =
    ("shoal_sync_bytes_total", "Bytes of its catch-ups, comparisons and full syncs.");
pub(super) const REPLICAS_CUT_OFF: Metric =
    ("shoal_replicas_cut_off_total", "How often it has had a node's copies taken out of sync.");
pub(super) const OVERLOAD_WAITS: Metric =
    ("shoal_overload_waits_total", "How often input has waited because too many requests were unanswered.");
pub(super) const ABANDONED: Metric = (
    "shoal_abandoned_connections_total",
    "Clients that hung up after a long wait, and whose reads were dropped.",
);
pub(super) const COMPARISONS: Metric =
    ("shoal_comparisons_total", "Comparisons by checksums that it has begun.");
pub(super) const HISTORY_BYTES: Metric =
    ("shoal_history_bytes", "Memory for the names of recently changed keys.");
pub(super) const KEPT_COPIES: Metric = ("shoal_kept_copies", "Copies on this node that are behind.");
pub(super) const SYNC_COPIES_LEFT: Metric =
    ("shoal_sync_copies_left", "Copies that this node is bringing up to date.");
pub(super) const SYNC_KEYS_LEFT: Metric =
    ("shoal_sync_keys_left", "About how many keys it is known to have left to send.");
pub(super) const REPLICATION_LAG: Metric =
    ("shoal_replication_lag_records", "Records that a replica has not acknowledged.");

/// The fields of INFO that are the labels of [`INSTANCE`].
pub(super) const INSTANCE_LABELS: [&str; 10] = [
    "maxmemory_policy",
    "os",
    "process_id",
    "redis_build_id",
    "redis_mode",
    "redis_version",
    "role",
    "run_id",
    "shoal_version",
    "tcp_port",
];

/// The fields of INFO tls, and their metrics.
#[rustfmt::skip]
pub(super) const OF_TLS: &[(&str, Metric)] = &[
    ("tls_server_cert_expires_in_seconds", ("redis_tls_server_cert_expires_in_seconds", "Time left for tls-cert-file.")),
    ("tls_client_cert_expires_in_seconds", ("redis_tls_client_cert_expires_in_seconds", "Time left for tls-client-cert-file.")),
    ("tls_ca_cert_expires_in_seconds", ("redis_tls_ca_cert_expires_in_seconds", "Time until the first authority expires.")),
];

/// The fields of INFO, and their metrics. Those in ms become seconds.
#[rustfmt::skip]
pub(super) const OF_NODE: &[(&str, Metric)] = &[
    ("uptime_in_seconds", ("redis_uptime_in_seconds", "Time since the node started.")),
    ("process_id", ("redis_process_id", "Its process.")),
    ("cluster_enabled", ("redis_cluster_enabled", "Whether clients are shown a cluster.")),
    ("connected_clients", ("redis_connected_clients", "Connections of clients.")),
    ("blocked_clients", ("redis_blocked_clients", "Clients in a blocking command.")),
    ("tracking_clients", ("redis_tracking_clients", "Clients that cache keys.")),
    ("maxclients", ("redis_config_maxclients", "The limit on connections.")),
    ("maxmemory", ("redis_config_maxmemory", "The memory limit; 0 for none.")),
    ("maxmemory", ("redis_memory_max_bytes", "The memory limit; 0 for none.")),
    ("client_recent_max_input_buffer", ("redis_client_recent_max_input_buffer_bytes", "The largest input.")),
    ("client_recent_max_output_buffer", ("redis_client_recent_max_output_buffer_bytes", "The largest output.")),
    ("used_memory", ("redis_memory_used_bytes", "Allocated memory.")),
    ("used_memory_rss", ("redis_memory_used_rss_bytes", "Resident memory.")),
    ("used_memory_peak", ("redis_memory_used_peak_bytes", "The peak of allocated memory.")),
    ("used_memory_dataset", ("redis_memory_used_dataset_bytes", "Memory of keys and values.")),
    ("used_memory_overhead", ("redis_memory_used_overhead_bytes", "All other memory.")),
    ("used_memory_startup", ("redis_memory_used_startup_bytes", "Memory at the start.")),
    ("used_memory_lua", ("redis_memory_used_lua_bytes", "Memory of the Lua machine.")),
    ("used_memory_scripts", ("redis_memory_used_scripts_bytes", "Memory of scripts.")),
    ("memory_limit", ("shoal_memory_limit_bytes", "Memory of the container, or else of the machine.")),
    ("total_system_memory", ("redis_total_system_memory_bytes", "Memory of the machine.")),
    ("mem_fragmentation_ratio", ("redis_mem_fragmentation_ratio", "Resident by allocated memory.")),
    ("mem_fragmentation_bytes", ("redis_mem_fragmentation_bytes", "Resident less allocated memory.")),
    ("mem_not_counted_for_evict", ("redis_mem_not_counted_for_eviction_bytes", "Memory beside the limit.")),
    ("mem_clients_normal", ("redis_mem_clients_normal", "Memory of connections, in bytes.")),
    ("active_defrag_running", ("redis_active_defrag_running", "Whether memory is being defragmented.")),
    ("active_defrag_hits", ("redis_defrag_hits", "Allocations that defragmentation moved.")),
    ("compressed_keys", ("shoal_compressed_keys", "Strings that are stored compressed, with copies.")),
    ("compression_saved_bytes", ("shoal_compression_saved_bytes", "The memory that this saves.")),
    ("lazyfree_pending_objects", ("redis_lazyfree_pending_objects", "Values waiting to be freed.")),
    ("number_of_cached_scripts", ("redis_number_of_cached_scripts", "Scripts in the cache.")),
    ("total_connections_received", ("redis_connections_received_total", "Connections accepted.")),
    ("rejected_connections", ("redis_rejected_connections_total", "Connections refused.")),
    ("total_commands_processed", ("redis_commands_processed_total", "Requests, in all protocols.")),
    ("total_net_input_bytes", ("redis_net_input_bytes_total", "Bytes read from clients.")),
    ("total_net_output_bytes", ("redis_net_output_bytes_total", "Bytes written to clients.")),
    ("keyspace_hits", ("redis_keyspace_hits_total", "Reads that found their key.")),
    ("keyspace_misses", ("redis_keyspace_misses_total", "Reads that did not.")),
    ("expired_keys", ("redis_expired_keys_total", "Keys that expired.")),
    ("evicted_keys", ("redis_evicted_keys_total", "Keys that were evicted.")),
    ("pubsub_channels", ("redis_pubsub_channels", "Channels with subscribers.")),
    ("pubsub_patterns", ("redis_pubsub_patterns", "Patterns with subscribers.")),
    ("tracking_total_keys", ("redis_tracking_total_keys", "Keys that clients cache.")),
    ("acl_access_denied_auth", ("redis_acl_access_denied_auth_total", "Failed logins.")),
    ("acl_access_denied_cmd", ("redis_acl_access_denied_cmd_total", "Commands denied to a user.")),
    ("acl_access_denied_key", ("redis_acl_access_denied_key_total", "Keys denied to a user.")),
    ("used_cpu_sys", ("redis_cpu_sys_seconds_total", "CPU time in the kernel.")),
    ("used_cpu_user", ("redis_cpu_user_seconds_total", "CPU time outside the kernel.")),
    ("workers", ("shoal_workers", "Threads that serve clients.")),
    ("loading", ("redis_loading_dump_file", "Whether data is being loaded.")),
    ("rdb_changes_since_last_save", ("redis_rdb_changes_since_last_save", "Changes that no snapshot has.")),
    ("rdb_bgsave_in_progress", ("redis_rdb_bgsave_in_progress", "Whether a snapshot is being saved.")),
    ("rdb_last_save_time", ("redis_rdb_last_save_timestamp_seconds", "When the last one was saved.")),
    ("rdb_last_bgsave_status", ("redis_rdb_last_bgsave_status", "Whether the last save succeeded.")),
    ("rdb_last_bgsave_time_sec", ("shoal_snapshot_duration_seconds", "How long it took; -1 if there was none.")),
    ("rdb_saves", ("shoal_snapshots_total", "Snapshots saved.")),
    ("aof_enabled", ("redis_aof_enabled", "Whether the append-only log is on.")),
    ("aof_rewrite_in_progress", ("redis_aof_rewrite_in_progress", "Whether the log is being compacted.")),
    ("aof_last_bgrewrite_status", ("redis_aof_last_bgrewrite_status", "Whether that last succeeded.")),
    ("aof_last_write_status", ("redis_aof_last_write_status", "Whether the log can be written.")),
    ("aof_current_size", ("redis_aof_current_size_bytes", "The size of the log.")),
    ("aof_base_size", ("redis_aof_base_size_bytes", "The size of its base.")),
    ("aof_buffer_length", ("redis_aof_buffer_length", "Bytes that wait to be written to it.")),
    ("aof_delayed_fsync", ("redis_aof_delayed_fsync", "Syncs of the log that were late.")),
    ("connected_slaves", ("redis_connected_slaves", "Nodes with copies of this one's partitions, and its followers.")),
    ("master_repl_offset", ("redis_master_repl_offset", "The position of replication.")),
    ("shoal_keys_served", ("shoal_keys_served", "Keys in the partitions that this node serves.")),
    ("shoal_requests_served_for_others", ("shoal_forwarded_requests_total", "Requests that other nodes forwarded here.")),
    ("shoal_local_reads", ("shoal_local_reads_total", "Reads that this node answered from its copies of other nodes' keys.")),
    ("shoal_without_lease_ms", ("shoal_without_lease_seconds", "Time since this node's lease ended.")),
    ("shoal_clock_offset_ms", ("shoal_clock_offset_seconds", "How far this node's clock is ahead of the cluster's time.")),
    ("shoal_cluster_wrong_clocks", ("shoal_cluster_wrong_clocks", "Members whose clocks are over a second off.")),
    ("cluster_files_disagree", ("shoal_cluster_files_disagree", "Members whose files disagree with others', or have a refused edit.")),
    ("shoal_zones_critical", ("shoal_zones_critical", "Zones that the cluster cannot lose.")),
    ("sync_full", ("redis_replica_resyncs_full", "Snapshots that followers were sent.")),
    ("sync_partial_ok", ("redis_replica_partial_resync_accepted", "Breaks after which a follower went on.")),
    ("sync_partial_err", ("redis_replica_partial_resync_denied", "Breaks after which it could not.")),
    ("shoal_standby", ("shoal_standby", "Whether the source that is followed is another Shoal site.")),
    ("master_link_status", ("shoal_import_link_up", "Whether an import follows its source.")),
    ("shoal_import_lag_bytes", ("shoal_import_lag_bytes", "What it has received and not applied.")),
    ("shoal_import_lag_ms", ("shoal_import_lag_seconds", "How far it is behind its source.")),
    ("shoal_import_keys_copied", ("shoal_import_keys_copied", "Keys that it has copied.")),
    ("shoal_import_full_syncs", ("shoal_import_full_syncs_total", "How often it began with all data.")),
    ("upstream_reads", ("shoal_upstream_reads_total", "Reads in caches that are being warmed.")),
    ("upstream_hits", ("shoal_upstream_hits_total", "Those answered from upstream.")),
    ("upstream_misses", ("shoal_upstream_misses_total", "Fetches that found nothing upstream.")),
    ("upstream_fetch_errors", ("shoal_upstream_fetch_errors_total", "Fetches that failed.")),
    ("upstream_read_share_recent", ("shoal_upstream_read_ratio", "The recent share of reads from upstream.")),
    ("upstream_removals_pending", ("shoal_upstream_removals_pending", "Removals and copies that are being retried.")),
    ("upstream_copies", ("shoal_upstream_copies_total", "Values and lifetimes that upstream has confirmed.")),
    ("upstream_copies_unfit", ("shoal_upstream_copies_unfit_total", "Values that upstream could not hold.")),
    ("upstream_writes_pending", ("shoal_upstream_writes_pending", "Keys that upstream has yet to confirm.")),
    ("upstream_in_sync", ("shoal_upstream_in_sync", "Whether upstream has all writes of this node.")),
    ("upstream_servers_abandoned", ("shoal_upstream_servers_abandoned", "Servers that are not read any more.")),
];

/// The figures of a cache in INFO.
#[rustfmt::skip]
pub(super) const OF_CACHE: &[(&str, Metric)] = &[
    ("keys", ("shoal_cache_keys", "Keys of a cache that this node serves.")),
    ("memory", ("shoal_cache_memory_used_bytes", "Its memory on this node, with copies.")),
    ("maxmemory", ("shoal_cache_memory_max_bytes", "Its quota on each node; 0 for none.")),
    ("hits", ("shoal_cache_hits_total", "Reads that found their key.")),
    ("misses", ("shoal_cache_misses_total", "Reads that did not.")),
    ("stale_hits", ("shoal_cache_stale_hits_total", "Hits that got a stale value.")),
    ("evictions", ("shoal_cache_evicted_keys_total", "Keys that were evicted.")),
    ("expiries", ("shoal_cache_expired_keys_total", "Keys that expired.")),
    ("dropped_writes", ("shoal_cache_dropped_writes_total", "Writes that a tombstone stopped.")),
    ("refused_writes", ("shoal_cache_refused_writes_total", "Writes of this node's clients that were refused.")),
    ("compressed_keys", ("shoal_cache_compressed_keys", "Those of its keys that are stored compressed.")),
    ("compression_saved_bytes", ("shoal_cache_compression_saved_bytes", "The memory that this saves, with copies.")),
    ("evicts", ("shoal_cache_evicts", "Whether it evicts keys when it is full.")),
];

/// The figures of a database in INFO.
#[rustfmt::skip]
pub(super) const OF_DATABASE: &[(&str, Metric)] = &[
    ("keys", ("redis_db_keys", "Keys of a database, as DBSIZE counts them.")),
    ("expires", ("redis_db_keys_expiring", "Those with a lifetime.")),
    ("avg_ttl", ("redis_db_avg_ttl_seconds", "Their mean remaining lifetime.")),
];

/// The figures of an upstream server in INFO.
#[rustfmt::skip]
pub(super) const OF_UPSTREAM: &[(&str, Metric)] = &[
    ("state", ("shoal_upstream_server_up", "Whether an upstream server answers.")),
    ("answered", ("shoal_upstream_server_answers_total", "Requests that it answered.")),
    ("failed", ("shoal_upstream_server_failures_total", "Requests that it did not.")),
    ("latency_ms", ("shoal_upstream_server_latency_seconds", "How long its answers have taken lately.")),
];

/// The figures of a follower.
#[rustfmt::skip]
pub(super) const OF_FOLLOWER: &[(&str, Metric)] = &[
    ("state", ("shoal_follower_up", "Whether a follower has its snapshot and is connected.")),
    ("lag_bytes", ("shoal_follower_lag_bytes", "What it has not acknowledged.")),
    ("lag_ms", ("shoal_follower_lag_seconds", "The age of the oldest write that it may lack.")),
    ("left_out_caches", ("shoal_follower_left_out_caches", "Caches whose keys it does not get.")),
    ("left_out_tags", ("shoal_follower_left_out_tags_total", "Keys and writes sent without their tags.")),
    ("left_out_flags", ("shoal_follower_left_out_flags_total", "Those sent without memcached's flags.")),
    ("left_out_field_lifetimes", ("shoal_follower_left_out_field_lifetimes_total", "Those sent without the lifetimes of hash fields.")),
    ("left_out_stream_details", ("shoal_follower_left_out_stream_details_total", "Those sent without idempotent producers or released entries.")),
    ("left_out_module_values", ("shoal_follower_left_out_module_values_total", "JSON documents, Bloom filters and their writes that it does not get.")),
];
