#compdef shoal
# Completes the arguments of shoal in zsh.

_shoal() {
    local first=$words[2] previous=$words[CURRENT-1]
    local -a subcommands flags values
    compset -P 1 '--*=' && previous=${IPREFIX%=}
    _shoal_words
    if (($#values)); then
        compadd -a values
    elif [[ $PREFIX == -* ]]; then
        compadd -a flags
    elif ((CURRENT == 2)) && [[ -z $IPREFIX ]]; then
        _alternative "subcommands:subcommand:($subcommands)" 'files:file:_files'
    else
        _files
    fi
}

_shoal_words() {
    # generated: variables
    subcommands=(init status local compare restore health)
    case $first in
        init) flags=(--for --tombstones --memory --dir --help) ;;
        status) flags=(--pass --user --tls --timeout --cacert --cert --key --help) ;;
        local) flags=(--shared --nodes --help) ;;
        compare) flags=(--expiry-tolerance --max-lines --timeout --cacert --cert --key --help) ;;
        restore) flags=(--keep-existing --skip-unknown-types --allow-eviction --partial --timeout --cacert --cert --key --help) ;;
        health) flags=(--safe --wait --help) ;;
        *) flags=(
            --check-config --version --help
            --bind
            --port
            --memcached-port
            --memcached-unixsocket
            --memcached-max-item-size
            --memcached-auth-file
            --memcached-flush-all
            --memcached-shutdown
            --state-server-port
            --state-server-allow
            --admin-port
            --admin-hosts
            --admin-without-password
            --protected-mode
            --tcp-backlog
            --tcp-keepalive
            --timeout
            --unixsocket
            --unixsocketperm
            --unixsocketgroup
            --bind-source-addr
            --tls-port
            --memcached-tls-port
            --tls-cert-file
            --tls-key-file
            --tls-key-file-pass
            --tls-client-cert-file
            --tls-client-key-file
            --tls-client-key-file-pass
            --tls-ca-cert-file
            --tls-ca-cert-dir
            --tls-auth-clients
            --tls-auth-clients-user
            --tls-auto-reload-interval
            --tls-replication
            --tls-cluster
            --tls-protocols
            --tls-ciphers
            --tls-ciphersuites
            --tls-prefer-server-ciphers
            --tls-session-caching
            --tls-session-cache-timeout
            --workers
            --gather-clients
            --databases
            --dir
            --pidfile
            --daemonize
            --run-as-user
            --supervised
            --shutdown-timeout
            --shutdown-on-sigint
            --shutdown-on-sigterm
            --set-proc-title
            --proc-title-template
            --availability-zone
            --oom-score-adj
            --oom-score-adj-values
            --disable-thp
            --loglevel
            --logfile
            --log-format
            --log-timestamp-format
            --hide-user-data-from-log
            --syslog-enabled
            --syslog-ident
            --syslog-facility
            --requirepass
            --aclfile
            --acllog-max-len
            --acl-pubsub-default
            --enable-protected-configs
            --enable-debug-command
            --maxclients
            --maxmemory-clients
            --client-query-buffer-limit
            --client-output-buffer-limit
            --proto-max-bulk-len
            --tracking-table-max-keys
            --maxmemory
            --maxmemory-policy
            --maxmemory-samples
            --maxmemory-eviction-tenacity
            --lfu-log-factor
            --lfu-decay-time
            --compression
            --import-mode
            --cache
            --cache-allowance
            --cache-port-offset
            --upstream
            --upstream-mode
            --upstream-writes
            --upstream-hash
            --upstream-distribution
            --upstream-hash-tag
            --upstream-key-prefix
            --upstream-eject
            --upstream-read-replicas
            --upstream-timeout
            --upstream-auth
            --upstream-sentinel-auth
            --upstream-tls
            --lazyfree-lazy-eviction
            --lazyfree-lazy-expire
            --lazyfree-lazy-server-del
            --lazyfree-lazy-user-del
            --lazyfree-lazy-user-flush
            --activedefrag
            --active-defrag-ignore-bytes
            --active-defrag-threshold-lower
            --active-defrag-threshold-upper
            --active-defrag-cycle-min
            --active-defrag-cycle-max
            --active-defrag-cycle-us
            --hash-max-listpack-entries
            --hash-max-listpack-value
            --list-max-listpack-size
            --list-compress-depth
            --set-max-intset-entries
            --set-max-listpack-entries
            --set-max-listpack-value
            --zset-max-listpack-entries
            --zset-max-listpack-value
            --hll-sparse-max-bytes
            --bf-error-rate
            --bf-initial-size
            --bf-expansion-factor
            --stream-node-max-bytes
            --stream-node-max-entries
            --busy-reply-threshold
            --search-default-dialect
            --search-timeout
            --search-on-timeout
            --slowlog-log-slower-than
            --slowlog-max-len
            --slowlog-entry-max-argc
            --slowlog-entry-max-string-len
            --commandlog-request-larger-than
            --commandlog-large-request-max-len
            --commandlog-reply-larger-than
            --commandlog-large-reply-max-len
            --latency-monitor-threshold
            --latency-tracking
            --latency-tracking-info-percentiles
            --notify-keyspace-events
            --save
            --dbfilename
            --rdbcompression
            --rdbchecksum
            --rdb-dialect
            --rdb-version-check
            --skip-unknown-types
            --import-allow-eviction
            --rdb-save-incremental-fsync
            --stop-writes-on-bgsave-error
            --appendonly
            --appendfilename
            --appenddirname
            --appendfsync
            --no-appendfsync-on-rewrite
            --auto-aof-rewrite-percentage
            --auto-aof-rewrite-min-size
            --aof-load-truncated
            --aof-load-corrupt-tail-max-size
            --join
            --cluster-port
            --cluster-secret
            --cluster-secret-previous
            --cluster-lease-time
            --cluster-disk-timeout
            --cluster-rebuild-delay
            --cluster-evict-delay
            --cluster-report-stalls
            --cluster-forget-timeout
            --copies
            --witness
            --gateway
            --redirect
            --unknown-outcome
            --sentinel-master-names
            --sentinel-port
            --cluster-view
            --cluster-client-port
            --ack
            --read-from
            --sharded
            --region-auto
            --region-max-size
            --cluster-announce-ip
            --cluster-announce-client-ipv4
            --cluster-announce-client-ipv6
            --cluster-announce-port
            --cluster-announce-tls-port
            --cluster-announce-client-port
            --cluster-announce-client-tls-port
            --cluster-announce-bus-port
            --cluster-announce-hostname
            --cluster-preferred-endpoint-type
            --replicaof
            --primaryauth
            --primaryuser
            --replica-serve-stale-data
            --replica-ignore-maxmemory
            --replica-announced
            --replica-announce-ip
            --replica-announce-port
            --min-replicas-to-write
            --repl-timeout
            --repl-ping-replica-period
            --repl-backlog-size
            --repl-backlog-ttl
            --repl-dialect
            --repl-modules
            --replica-full-sync-buffer-limit
            --propagation-error-behavior
        ) ;;
    esac
    case $first:$previous in
        init:* | status:* | local:* | compare:* | restore:* | health:*) ;;
        *:--tls-auth-clients-user) values=(CN URI off) ;;
        *:--acl-pubsub-default) values=(allchannels resetchannels) ;;
        *:--repl-dialect) values=(auto common redis valkey) ;;
        *:--repl-modules) values=(auto yes no) ;;
        *:--loglevel) values=(debug verbose notice warning nothing) ;;
        *:--unknown-outcome) values=(error close) ;;
        *:--appendfsync) values=(everysec always no) ;;
        *:--search-on-timeout) values=(fail return) ;;
        *:--upstream-hash) values=(fnv1a_64 fnv1_64 fnv1a_32 fnv1_32 one_at_a_time md5 crc16 crc32 crc32a hsieh murmur jenkins) ;;
        *:--redirect) values=(forward moved) ;;
        *:--propagation-error-behavior) values=(ignore panic panic-on-replicas) ;;
        *:--cluster-preferred-endpoint-type) values=(ip hostname unknown-endpoint) ;;
        *:--upstream-distribution) values=(ketama modula random libmemcached-modula libmemcached-consistent all) ;;
        *:--log-timestamp-format) values=(legacy iso8601 milliseconds) ;;
        *:--log-format) values=(legacy logfmt json) ;;
        *:--admin-without-password) values=(metrics all) ;;
        *:--tls-cluster) values=(no yes auto) ;;
        *:--enable-protected-configs | \
        *:--enable-debug-command) values=(no yes local) ;;
        *:--tls-auth-clients) values=(no yes optional) ;;
        *:--oom-score-adj) values=(no yes relative absolute) ;;
        *:--read-from) values=(primary local) ;;
        *:--rdb-dialect) values=(redis valkey) ;;
        *:--upstream-writes) values=(remove copy) ;;
        *:--cluster-view) values=(standalone cluster) ;;
        *:--rdb-version-check) values=(strict relaxed) ;;
        *:--supervised) values=(upstart systemd auto no) ;;
        *:--syslog-facility) values=(user local0 local1 local2 local3 local4 local5 local6 local7) ;;
        *:--maxmemory-policy) values=(volatile-lru volatile-lfu volatile-random volatile-ttl volatile-lrm volatile-adaptive allkeys-lru allkeys-lfu allkeys-random allkeys-lrm allkeys-adaptive noeviction) ;;
        *:--upstream-mode) values=(warm proxy) ;;
        *:--memcached-flush-all | \
        *:--memcached-shutdown | \
        *:--protected-mode | \
        *:--tls-replication | \
        *:--tls-prefer-server-ciphers | \
        *:--tls-session-caching | \
        *:--gather-clients | \
        *:--daemonize | \
        *:--set-proc-title | \
        *:--disable-thp | \
        *:--hide-user-data-from-log | \
        *:--syslog-enabled | \
        *:--compression | \
        *:--import-mode | \
        *:--upstream-eject | \
        *:--upstream-read-replicas | \
        *:--upstream-tls | \
        *:--lazyfree-lazy-eviction | \
        *:--lazyfree-lazy-expire | \
        *:--lazyfree-lazy-server-del | \
        *:--lazyfree-lazy-user-del | \
        *:--lazyfree-lazy-user-flush | \
        *:--activedefrag | \
        *:--latency-tracking | \
        *:--rdbcompression | \
        *:--rdbchecksum | \
        *:--skip-unknown-types | \
        *:--import-allow-eviction | \
        *:--rdb-save-incremental-fsync | \
        *:--stop-writes-on-bgsave-error | \
        *:--appendonly | \
        *:--no-appendfsync-on-rewrite | \
        *:--aof-load-truncated | \
        *:--cluster-report-stalls | \
        *:--witness | \
        *:--gateway | \
        *:--region-auto | \
        *:--replica-serve-stale-data | \
        *:--replica-ignore-maxmemory | \
        *:--replica-announced) values=(yes no) ;;
    esac
    # end of generated
}

_shoal "$@"
