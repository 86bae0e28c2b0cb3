# Completes the arguments of shoal in fish.

# generated: fish
complete -c shoal -n 'test (count (commandline -opc)) = 1' -a init -d "write the files of a new cluster and its gateways"
complete -c shoal -n '__fish_seen_subcommand_from init' -l for
complete -c shoal -n '__fish_seen_subcommand_from init' -l tombstones
complete -c shoal -n '__fish_seen_subcommand_from init' -l memory
complete -c shoal -n '__fish_seen_subcommand_from init' -l dir
complete -c shoal -n '__fish_seen_subcommand_from init' -l help
complete -c shoal -n 'test (count (commandline -opc)) = 1' -a status -d "say whether a cluster is healthy, and what to do if not"
complete -c shoal -n '__fish_seen_subcommand_from status' -l pass
complete -c shoal -n '__fish_seen_subcommand_from status' -l user
complete -c shoal -n '__fish_seen_subcommand_from status' -l tls
complete -c shoal -n '__fish_seen_subcommand_from status' -l timeout
complete -c shoal -n '__fish_seen_subcommand_from status' -l cacert
complete -c shoal -n '__fish_seen_subcommand_from status' -l cert
complete -c shoal -n '__fish_seen_subcommand_from status' -l key
complete -c shoal -n '__fish_seen_subcommand_from status' -l help
complete -c shoal -n 'test (count (commandline -opc)) = 1' -a local -d "run a server as the child of a program or test"
complete -c shoal -n '__fish_seen_subcommand_from local' -l shared
complete -c shoal -n '__fish_seen_subcommand_from local' -l nodes
complete -c shoal -n '__fish_seen_subcommand_from local' -l help
complete -c shoal -n 'test (count (commandline -opc)) = 1' -a compare -d "check that two servers hold the same data"
complete -c shoal -n '__fish_seen_subcommand_from compare' -l expiry-tolerance
complete -c shoal -n '__fish_seen_subcommand_from compare' -l max-lines
complete -c shoal -n '__fish_seen_subcommand_from compare' -l timeout
complete -c shoal -n '__fish_seen_subcommand_from compare' -l cacert
complete -c shoal -n '__fish_seen_subcommand_from compare' -l cert
complete -c shoal -n '__fish_seen_subcommand_from compare' -l key
complete -c shoal -n '__fish_seen_subcommand_from compare' -l help
complete -c shoal -n 'test (count (commandline -opc)) = 1' -a restore -d "fill a running node or cluster from snapshots"
complete -c shoal -n '__fish_seen_subcommand_from restore' -l keep-existing
complete -c shoal -n '__fish_seen_subcommand_from restore' -l skip-unknown-types
complete -c shoal -n '__fish_seen_subcommand_from restore' -l allow-eviction
complete -c shoal -n '__fish_seen_subcommand_from restore' -l partial
complete -c shoal -n '__fish_seen_subcommand_from restore' -l timeout
complete -c shoal -n '__fish_seen_subcommand_from restore' -l cacert
complete -c shoal -n '__fish_seen_subcommand_from restore' -l cert
complete -c shoal -n '__fish_seen_subcommand_from restore' -l key
complete -c shoal -n '__fish_seen_subcommand_from restore' -l help
complete -c shoal -n 'test (count (commandline -opc)) = 1' -a health -d "ask a node whether it serves, or may stop"
complete -c shoal -n '__fish_seen_subcommand_from health' -l safe
complete -c shoal -n '__fish_seen_subcommand_from health' -l wait
complete -c shoal -n '__fish_seen_subcommand_from health' -l help
set -l node 'not __fish_seen_subcommand_from init status local compare restore health'
complete -c shoal -n $node -l check-config
complete -c shoal -n $node -l version
complete -c shoal -n $node -l help
complete -c shoal -n $node -l bind -r
complete -c shoal -n $node -l port -r
complete -c shoal -n $node -l memcached-port -r
complete -c shoal -n $node -l memcached-unixsocket -r
complete -c shoal -n $node -l memcached-max-item-size -r
complete -c shoal -n $node -l memcached-auth-file -r
complete -c shoal -n $node -l memcached-flush-all -x -a 'yes no'
complete -c shoal -n $node -l memcached-shutdown -x -a 'yes no'
complete -c shoal -n $node -l state-server-port -r
complete -c shoal -n $node -l state-server-allow -r
complete -c shoal -n $node -l admin-port -r
complete -c shoal -n $node -l admin-hosts -r
complete -c shoal -n $node -l admin-without-password -x -a 'metrics all'
complete -c shoal -n $node -l protected-mode -x -a 'yes no'
complete -c shoal -n $node -l tcp-backlog -r
complete -c shoal -n $node -l tcp-keepalive -r
complete -c shoal -n $node -l timeout -r
complete -c shoal -n $node -l unixsocket -r
complete -c shoal -n $node -l unixsocketperm -r
complete -c shoal -n $node -l unixsocketgroup -r
complete -c shoal -n $node -l bind-source-addr -r
complete -c shoal -n $node -l tls-port -r
complete -c shoal -n $node -l memcached-tls-port -r
complete -c shoal -n $node -l tls-cert-file -r
complete -c shoal -n $node -l tls-key-file -r
complete -c shoal -n $node -l tls-key-file-pass -r
complete -c shoal -n $node -l tls-client-cert-file -r
complete -c shoal -n $node -l tls-client-key-file -r
complete -c shoal -n $node -l tls-client-key-file-pass -r
complete -c shoal -n $node -l tls-ca-cert-file -r
complete -c shoal -n $node -l tls-ca-cert-dir -r
complete -c shoal -n $node -l tls-auth-clients -x -a 'no yes optional'
complete -c shoal -n $node -l tls-auth-clients-user -x -a 'CN URI off'
complete -c shoal -n $node -l tls-auto-reload-interval -r
complete -c shoal -n $node -l tls-replication -x -a 'yes no'
complete -c shoal -n $node -l tls-cluster -x -a 'no yes auto'
complete -c shoal -n $node -l tls-protocols -r
complete -c shoal -n $node -l tls-ciphers -r
complete -c shoal -n $node -l tls-ciphersuites -r
complete -c shoal -n $node -l tls-prefer-server-ciphers -x -a 'yes no'
complete -c shoal -n $node -l tls-session-caching -x -a 'yes no'
complete -c shoal -n $node -l tls-session-cache-timeout -r
complete -c shoal -n $node -l workers -r
complete -c shoal -n $node -l gather-clients -x -a 'yes no'
complete -c shoal -n $node -l databases -r
complete -c shoal -n $node -l dir -r
complete -c shoal -n $node -l pidfile -r
complete -c shoal -n $node -l daemonize -x -a 'yes no'
complete -c shoal -n $node -l run-as-user -r
complete -c shoal -n $node -l supervised -x -a 'upstart systemd auto no'
complete -c shoal -n $node -l shutdown-timeout -r
complete -c shoal -n $node -l shutdown-on-sigint -r
complete -c shoal -n $node -l shutdown-on-sigterm -r
complete -c shoal -n $node -l set-proc-title -x -a 'yes no'
complete -c shoal -n $node -l proc-title-template -r
complete -c shoal -n $node -l availability-zone -r
complete -c shoal -n $node -l oom-score-adj -x -a 'no yes relative absolute'
complete -c shoal -n $node -l oom-score-adj-values -r
complete -c shoal -n $node -l disable-thp -x -a 'yes no'
complete -c shoal -n $node -l loglevel -x -a 'debug verbose notice warning nothing'
complete -c shoal -n $node -l logfile -r
complete -c shoal -n $node -l log-format -x -a 'legacy logfmt json'
complete -c shoal -n $node -l log-timestamp-format -x -a 'legacy iso8601 milliseconds'
complete -c shoal -n $node -l hide-user-data-from-log -x -a 'yes no'
complete -c shoal -n $node -l syslog-enabled -x -a 'yes no'
complete -c shoal -n $node -l syslog-ident -r
complete -c shoal -n $node -l syslog-facility -x -a 'user local0 local1 local2 local3 local4 local5 local6 local7'
complete -c shoal -n $node -l requirepass -r
complete -c shoal -n $node -l aclfile -r
complete -c shoal -n $node -l acllog-max-len -r
complete -c shoal -n $node -l acl-pubsub-default -x -a 'allchannels resetchannels'
complete -c shoal -n $node -l enable-protected-configs -x -a 'no yes local'
complete -c shoal -n $node -l enable-debug-command -x -a 'no yes local'
complete -c shoal -n $node -l maxclients -r
complete -c shoal -n $node -l maxmemory-clients -r
complete -c shoal -n $node -l client-query-buffer-limit -r
complete -c shoal -n $node -l client-output-buffer-limit -r
complete -c shoal -n $node -l proto-max-bulk-len -r
complete -c shoal -n $node -l tracking-table-max-keys -r
complete -c shoal -n $node -l maxmemory -r
complete -c shoal -n $node -l maxmemory-policy -x -a 'volatile-lru volatile-lfu volatile-random volatile-ttl volatile-lrm volatile-adaptive allkeys-lru allkeys-lfu allkeys-random allkeys-lrm allkeys-adaptive noeviction'
complete -c shoal -n $node -l maxmemory-samples -r
complete -c shoal -n $node -l maxmemory-eviction-tenacity -r
complete -c shoal -n $node -l lfu-log-factor -r
complete -c shoal -n $node -l lfu-decay-time -r
complete -c shoal -n $node -l compression -x -a 'yes no'
complete -c shoal -n $node -l import-mode -x -a 'yes no'
complete -c shoal -n $node -l cache -r
complete -c shoal -n $node -l cache-allowance -r
complete -c shoal -n $node -l cache-port-offset -r
complete -c shoal -n $node -l upstream -r
complete -c shoal -n $node -l upstream-mode -x -a 'warm proxy'
complete -c shoal -n $node -l upstream-writes -x -a 'remove copy'
complete -c shoal -n $node -l upstream-hash -x -a 'fnv1a_64 fnv1_64 fnv1a_32 fnv1_32 one_at_a_time md5 crc16 crc32 crc32a hsieh murmur jenkins'
complete -c shoal -n $node -l upstream-distribution -x -a 'ketama modula random libmemcached-modula libmemcached-consistent all'
complete -c shoal -n $node -l upstream-hash-tag -r
complete -c shoal -n $node -l upstream-key-prefix -r
complete -c shoal -n $node -l upstream-eject -x -a 'yes no'
complete -c shoal -n $node -l upstream-read-replicas -x -a 'yes no'
complete -c shoal -n $node -l upstream-timeout -r
complete -c shoal -n $node -l upstream-auth -r
complete -c shoal -n $node -l upstream-sentinel-auth -r
complete -c shoal -n $node -l upstream-tls -x -a 'yes no'
complete -c shoal -n $node -l lazyfree-lazy-eviction -x -a 'yes no'
complete -c shoal -n $node -l lazyfree-lazy-expire -x -a 'yes no'
complete -c shoal -n $node -l lazyfree-lazy-server-del -x -a 'yes no'
complete -c shoal -n $node -l lazyfree-lazy-user-del -x -a 'yes no'
complete -c shoal -n $node -l lazyfree-lazy-user-flush -x -a 'yes no'
complete -c shoal -n $node -l activedefrag -x -a 'yes no'
complete -c shoal -n $node -l active-defrag-ignore-bytes -r
complete -c shoal -n $node -l active-defrag-threshold-lower -r
complete -c shoal -n $node -l active-defrag-threshold-upper -r
complete -c shoal -n $node -l active-defrag-cycle-min -r
complete -c shoal -n $node -l active-defrag-cycle-max -r
complete -c shoal -n $node -l active-defrag-cycle-us -r
complete -c shoal -n $node -l hash-max-listpack-entries -r
complete -c shoal -n $node -l hash-max-listpack-value -r
complete -c shoal -n $node -l list-max-listpack-size -r
complete -c shoal -n $node -l list-compress-depth -r
complete -c shoal -n $node -l set-max-intset-entries -r
complete -c shoal -n $node -l set-max-listpack-entries -r
complete -c shoal -n $node -l set-max-listpack-value -r
complete -c shoal -n $node -l zset-max-listpack-entries -r
complete -c shoal -n $node -l zset-max-listpack-value -r
complete -c shoal -n $node -l hll-sparse-max-bytes -r
complete -c shoal -n $node -l bf-error-rate -r
complete -c shoal -n $node -l bf-initial-size -r
complete -c shoal -n $node -l bf-expansion-factor -r
complete -c shoal -n $node -l stream-node-max-bytes -r
complete -c shoal -n $node -l stream-node-max-entries -r
complete -c shoal -n $node -l busy-reply-threshold -r
complete -c shoal -n $node -l search-default-dialect -r
complete -c shoal -n $node -l search-timeout -r
complete -c shoal -n $node -l search-on-timeout -x -a 'fail return'
complete -c shoal -n $node -l slowlog-log-slower-than -r
complete -c shoal -n $node -l slowlog-max-len -r
complete -c shoal -n $node -l slowlog-entry-max-argc -r
complete -c shoal -n $node -l slowlog-entry-max-string-len -r
complete -c shoal -n $node -l commandlog-request-larger-than -r
complete -c shoal -n $node -l commandlog-large-request-max-len -r
complete -c shoal -n $node -l commandlog-reply-larger-than -r
complete -c shoal -n $node -l commandlog-large-reply-max-len -r
complete -c shoal -n $node -l latency-monitor-threshold -r
complete -c shoal -n $node -l latency-tracking -x -a 'yes no'
complete -c shoal -n $node -l latency-tracking-info-percentiles -r
complete -c shoal -n $node -l notify-keyspace-events -r
complete -c shoal -n $node -l save -r
complete -c shoal -n $node -l dbfilename -r
complete -c shoal -n $node -l rdbcompression -x -a 'yes no'
complete -c shoal -n $node -l rdbchecksum -x -a 'yes no'
complete -c shoal -n $node -l rdb-dialect -x -a 'redis valkey'
complete -c shoal -n $node -l rdb-version-check -x -a 'strict relaxed'
complete -c shoal -n $node -l skip-unknown-types -x -a 'yes no'
complete -c shoal -n $node -l import-allow-eviction -x -a 'yes no'
complete -c shoal -n $node -l rdb-save-incremental-fsync -x -a 'yes no'
complete -c shoal -n $node -l stop-writes-on-bgsave-error -x -a 'yes no'
complete -c shoal -n $node -l appendonly -x -a 'yes no'
complete -c shoal -n $node -l appendfilename -r
complete -c shoal -n $node -l appenddirname -r
complete -c shoal -n $node -l appendfsync -x -a 'everysec always no'
complete -c shoal -n $node -l no-appendfsync-on-rewrite -x -a 'yes no'
complete -c shoal -n $node -l auto-aof-rewrite-percentage -r
complete -c shoal -n $node -l auto-aof-rewrite-min-size -r
complete -c shoal -n $node -l aof-load-truncated -x -a 'yes no'
complete -c shoal -n $node -l aof-load-corrupt-tail-max-size -r
complete -c shoal -n $node -l join -r
complete -c shoal -n $node -l cluster-port -r
complete -c shoal -n $node -l cluster-secret -r
complete -c shoal -n $node -l cluster-secret-previous -r
complete -c shoal -n $node -l cluster-lease-time -r
complete -c shoal -n $node -l cluster-disk-timeout -r
complete -c shoal -n $node -l cluster-rebuild-delay -r
complete -c shoal -n $node -l cluster-evict-delay -r
complete -c shoal -n $node -l cluster-report-stalls -x -a 'yes no'
complete -c shoal -n $node -l cluster-forget-timeout -r
complete -c shoal -n $node -l copies -r
complete -c shoal -n $node -l witness -x -a 'yes no'
complete -c shoal -n $node -l gateway -x -a 'yes no'
complete -c shoal -n $node -l redirect -x -a 'forward moved'
complete -c shoal -n $node -l unknown-outcome -x -a 'error close'
complete -c shoal -n $node -l sentinel-master-names -r
complete -c shoal -n $node -l sentinel-port -r
complete -c shoal -n $node -l cluster-view -x -a 'standalone cluster'
complete -c shoal -n $node -l cluster-client-port -r
complete -c shoal -n $node -l ack -r
complete -c shoal -n $node -l read-from -x -a 'primary local'
complete -c shoal -n $node -l sharded -r
complete -c shoal -n $node -l region-auto -x -a 'yes no'
complete -c shoal -n $node -l region-max-size -r
complete -c shoal -n $node -l cluster-announce-ip -r
complete -c shoal -n $node -l cluster-announce-client-ipv4 -r
complete -c shoal -n $node -l cluster-announce-client-ipv6 -r
complete -c shoal -n $node -l cluster-announce-port -r
complete -c shoal -n $node -l cluster-announce-tls-port -r
complete -c shoal -n $node -l cluster-announce-client-port -r
complete -c shoal -n $node -l cluster-announce-client-tls-port -r
complete -c shoal -n $node -l cluster-announce-bus-port -r
complete -c shoal -n $node -l cluster-announce-hostname -r
complete -c shoal -n $node -l cluster-preferred-endpoint-type -x -a 'ip hostname unknown-endpoint'
complete -c shoal -n $node -l replicaof -r
complete -c shoal -n $node -l primaryauth -r
complete -c shoal -n $node -l primaryuser -r
complete -c shoal -n $node -l replica-serve-stale-data -x -a 'yes no'
complete -c shoal -n $node -l replica-ignore-maxmemory -x -a 'yes no'
complete -c shoal -n $node -l replica-announced -x -a 'yes no'
complete -c shoal -n $node -l replica-announce-ip -r
complete -c shoal -n $node -l replica-announce-port -r
complete -c shoal -n $node -l min-replicas-to-write -r
complete -c shoal -n $node -l repl-timeout -r
complete -c shoal -n $node -l repl-ping-replica-period -r
complete -c shoal -n $node -l repl-backlog-size -r
complete -c shoal -n $node -l repl-backlog-ttl -r
complete -c shoal -n $node -l repl-dialect -x -a 'auto common redis valkey'
complete -c shoal -n $node -l repl-modules -x -a 'auto yes no'
complete -c shoal -n $node -l replica-full-sync-buffer-limit -r
complete -c shoal -n $node -l propagation-error-behavior -x -a 'ignore panic panic-on-replicas'
# end of generated
