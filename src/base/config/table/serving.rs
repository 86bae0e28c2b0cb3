//! Directives for the process and its sockets: access, protocols and limits.

use super::{BOOL, COUNT31, COUNT63, Group, Kind, Mutability, ONE31, PORT, TEXT, row};
use crate::config::value;

const PROTECTION: Kind = Kind::Enum(&["no", "yes", "local"]);

pub(super) const NETWORK: Group = Group {
    title: "Network",
    rows: &[
        row(
            "bind",
            Kind::Words(value::addresses),
            "127.0.0.1 -::1",
            "Addresses to listen on, for every port below. A leading '-' allows an address to be missing on \
             this machine; '*' stands for all IPv4 and '::*' for all IPv6 addresses.",
        ),
        row("port", PORT, "6379", "TCP port of the Redis protocol; 0 turns it off."),
        row("memcached-port", PORT, "11211", "TCP port of the memcached protocol; 0 turns it off. Unless it is set, it is also off if port is 0 \
             and there is a TLS port or a Unix socket.")
            .change(Mutability::Startup),
        row(
            "memcached-unixsocket",
            Kind::Text(value::socket_path),
            "",
            "Path of a Unix socket for the memcached protocol; unixsocketperm and unixsocketgroup apply \
             to it, too.",
        )
        .change(Mutability::Startup),
        row(
            "memcached-max-item-size",
            Kind::Memory { min: 1 << 10, max: 1 << 30 },
            "1mb",
            "Bytes an item stored through the memcached protocol may have, key and overhead included.",
        )
        .shared(),
        row(
            "memcached-auth-file",
            TEXT,
            "",
            "File of lines user:password, of which memcached clients then need one. They have the rights \
             of the default user. CONFIG SET reads the file again.",
        )
        .reload(),
        row("memcached-flush-all", BOOL, "yes", "Whether flush_all may be used by the memcached protocol."),
        row("memcached-shutdown", BOOL, "no", "Whether shutdown may be used by the memcached protocol."),
        row(
            "state-server-port",
            PORT,
            "0",
            "TCP port on which classic ASP.NET finds a State Server, usually 42424; 0 turns it off. Its sessions lie in \
             database 0; a cache can have such a port too. It has no password: see docs/state-server.md.",
        ),
        row(
            "state-server-allow",
            Kind::Words(crate::config::networks::check),
            "",
            "The only addresses and networks, such as 10.0.0.0/24, that may connect to a state-server-port. Without \
             any, only this machine may, or everybody if there is neither protected-mode nor a password.",
        ),
        row(
            "admin-port",
            PORT,
            "0",
            "HTTP port for health checks, metrics and administration; 0 turns it off.",
        ),
        row(
            "admin-hosts",
            Kind::Words(value::hosts),
            "",
            "Host names by which admin-port may be reached, besides IP addresses, localhost and the name \
             that the node announces; '*' matches any text. Health checks may use any name.",
        ),
        row(
            "admin-without-password",
            Kind::Enum(&["metrics", "all"]),
            "metrics",
            "What admin-port serves besides health checks to a user that has no password. With all, any program \
             that fetches URLs can read keys and values.",
        ),
        row(
            "protected-mode",
            BOOL,
            "yes",
            "Refuse connections from other machines while the default user has no password.",
        ),
        row("tcp-backlog", COUNT31, "511", "Length of the queue of connections not yet accepted.")
            .immutable(),
        row(
            "tcp-keepalive",
            COUNT31,
            "300",
            "Seconds between keep-alive probes of idle connections; 0 sends none.",
        ),
        row("timeout", COUNT31, "0", "Seconds after which an idle client is disconnected; 0 never does."),
        row("unixsocket", Kind::Text(value::socket_path), "", "Path of a Unix socket to listen on as well.").immutable(),
        row(
            "unixsocketperm",
            Kind::Octal { max: 0o777 },
            "0",
            "Permissions of the Unix socket, in octal; 0 leaves them to the umask.",
        )
        .immutable(),
        row("unixsocketgroup", TEXT, "", "Group that owns the Unix socket.").immutable(),
        row("bind-source-addr", TEXT, "", "Local address of the connections that this node opens to other nodes and servers."),
        row(
            "socket-mark-id",
            Kind::Int { min: 0, max: u32::MAX as i64 },
            "0",
            "Mark put on the sockets' packets.",
        )
        .immutable()
        .inert(),
        row(
            "max-new-connections-per-cycle",
            Kind::Int { min: 1, max: 1000 },
            "10",
            "Connections accepted in one turn of the event loop.",
        )
        .inert(),
        row(
            "max-new-tls-connections-per-cycle",
            Kind::Int { min: 1, max: 1000 },
            "1",
            "TLS connections accepted in one turn of the event loop.",
        )
        .inert(),
        row("mptcp", Kind::OnlyNo(value::NO_MPTCP), "no", "Let clients use Multipath TCP.")
            .change(Mutability::Startup)
            .inert(),
        row("rdma-bind", Kind::Words(value::addresses), "", "Addresses to listen on over RDMA.").inert(),
        row("rdma-port", PORT, "0", "Port to listen on over RDMA.").inert(),
        row(
            "rdma-rx-size",
            Kind::Int { min: 65536, max: 16777216 },
            "1048576",
            "Receive buffer of an RDMA connection.",
        )
        .immutable()
        .inert(),
        row(
            "rdma-completion-vector",
            Kind::Int { min: -1, max: 1024 },
            "-1",
            "Completion vector used by RDMA.",
        )
        .immutable()
        .inert(),
    ],
};

pub(super) const TLS: Group = Group {
    title: "TLS",
    rows: &[
        row(
            "tls-port",
            PORT,
            "0",
            "TCP port of the Redis protocol over TLS; 0 turns it off. It needs tls-cert-file and tls-key-file, and unless tls-auth-clients \
             is no, tls-ca-cert-file or tls-ca-cert-dir.",
        ),
        row("memcached-tls-port", PORT, "0", "TCP port of the memcached protocol over TLS; 0 turns it off.")
            .change(Mutability::Startup),
        row(
            "tls-cert-file",
            TEXT,
            "",
            "Certificate (PEM) this node presents, followed by those between it and its authority. Setting any of these files \
             by CONFIG SET reads all of them again; connections that are there stay.",
        )
        .reload(),
        row("tls-key-file", TEXT, "", "Private key (PEM) of that certificate.").reload(),
        row("tls-key-file-pass", TEXT, "", "Passphrase of the private key, if it is encrypted.")
            .sensitive(),
        row(
            "tls-client-cert-file",
            TEXT,
            "",
            "Certificate presented on connections this node opens to others; empty presents the one above.",
        )
        .reload(),
        row("tls-client-key-file", TEXT, "", "Private key of that certificate.").reload(),
        row("tls-client-key-file-pass", TEXT, "", "Passphrase of that key, if it is encrypted.")
            .sensitive(),
        row(
            "tls-ca-cert-file",
            TEXT,
            "",
            "Authorities (PEM) trusted to sign the certificates of clients and of other nodes, which must be X.509 version 3.",
        )
        .reload(),
        row("tls-ca-cert-dir", TEXT, "", "Directory of files of such authorities.").reload(),
        row(
            "tls-auth-clients",
            Kind::Enum(&["no", "yes", "optional"]),
            "yes",
            "Whether clients must present a certificate; optional checks those that are presented.",
        ),
        row(
            "tls-auth-clients-user",
            Kind::Enum(&["CN", "URI", "off"]),
            "off",
            "Field of a certificate that names the user as which its client is logged in. Without such a user, the client is the default user.",
        ),
        row(
            "tls-auto-reload-interval",
            COUNT31,
            "0",
            "Seconds between looks for new certificates; 0 never looks. While the files cannot be used, the old ones stay in use.",
        ),
        row("tls-replication", BOOL, "no", "Use TLS to the server that replicaof names. Between nodes, tls-cluster decides."),
        row(
            "tls-cluster",
            Kind::Enum(&["no", "yes", "auto"]),
            "auto",
            "Use TLS between nodes. With auto, a member does if it has a TLS port and port is 0, and a gateway if its members do. \
             With yes, both sides must present certificates, whatever tls-auth-clients says. It can be changed at one node after the other: a member may have plain links until \
             all of its own have been encrypted.",
        ),
        row(
            "tls-protocols",
            TEXT,
            "",
            "Protocol versions to speak, out of \"TLSv1.2 TLSv1.3\"; empty means both. Older ones are refused.",
        ),
        row(
            "tls-ciphers",
            TEXT,
            "",
            "Ciphers to offer in TLS 1.2, as a list of OpenSSL. It chooses among those with ECDHE and AES-GCM or ChaCha20; empty means all.",
        ),
        row(
            "tls-ciphersuites",
            TEXT,
            "",
            "Cipher suites to offer in TLS 1.3, with colons between them: TLS_AES_256_GCM_SHA384, TLS_AES_128_GCM_SHA256, \
             TLS_CHACHA20_POLY1305_SHA256. Empty means all, in this order.",
        ),
        row("tls-prefer-server-ciphers", BOOL, "no", "Prefer this node's order of ciphers to the client's."),
        row("tls-session-caching", BOOL, "yes", "Let clients resume TLS sessions, which they keep in tickets."),
        row("tls-session-cache-size", COUNT31, "20480", "TLS sessions remembered: none, as clients keep them.").inert(),
        row("tls-session-cache-timeout", COUNT31, "300", "Seconds for which a TLS session can be resumed; 0 means for some hours."),
        row("tls-dh-params-file", TEXT, "", "Diffie-Hellman parameters: keys are agreed on by elliptic curves.")
            .reload()
            .inert(),
    ],
};

pub(super) const PROCESS: Group = Group {
    title: "Process",
    rows: &[
        row(
            "workers",
            Kind::Int { min: 0, max: 1024 },
            "0",
            "Threads that serve clients, one per core; 0 means as many as there are cores.",
        )
        .change(Mutability::Startup),
        row("gather-clients", BOOL, "yes", "Whether a member of a cluster serves its clients on only as many workers as its load needs."),
        row("databases", ONE31, "16", "Number of databases a client can SELECT. A cluster has more once all members have started with more; it never has fewer.").immutable().shared(),
        row(
            "dir",
            Kind::Directory,
            ".",
            "Directory for data and cluster metadata, and where relative paths start: pidfile, logfile, \
             unixsocket, TLS files, ...",
        )
        .change(Mutability::ProtectedNotWhileLoading),
        row("pidfile", TEXT, "", "File that holds the process id while the node runs; empty writes none.")
            .immutable(),
        row(
            "daemonize",
            BOOL,
            "no",
            "Run in the background, unless the service manager that supervised names has started the node. The command returns once the node is ready.",
        )
        .immutable(),
        row("run-as-user", TEXT, "", "User to become before any port opens, if started as root.")
            .change(Mutability::Startup),
        row(
            "supervised",
            Kind::Enum(&["upstart", "systemd", "auto", "no"]),
            "no",
            "Tell systemd when this node is ready; auto does so if systemd started it. upstart only keeps \
             the node in the foreground.",
        )
        .immutable(),
        row(
            "shutdown-timeout",
            COUNT31,
            "10",
            "Seconds without progress after which a node that stops gives up handing over its keys to other nodes. \
             It waits as long for its external replicas.",
        ),
        row(
            "shutdown-on-sigint",
            Kind::ShutdownWords,
            "default",
            "How SIGINT shuts down: default, or any of save, nosave, now, force.",
        ),
        row(
            "shutdown-on-sigterm",
            Kind::ShutdownWords,
            "default",
            "How SIGTERM shuts down: default, or any of save, nosave, now, force, safe, failover.",
        ),
        row("hz", COUNT31, "10", "Rounds of housekeeping per second, from 1 to 500.").clamp(1, 500).inert(),
        row("dynamic-hz", BOOL, "yes", "Raise hz with the number of clients.").inert(),
        row("set-proc-title", BOOL, "yes", "Show the node's address in the process list, in place of its arguments and their passwords.")
            .immutable(),
        row(
            "proc-title-template",
            Kind::Text(value::title_template),
            "{title} {listen-addr} {server-mode}",
            "What to show there.",
        ),
        row("always-show-logo", BOOL, "no", "Show a banner at start.").immutable().inert(),
        row(
            "locale-collate",
            Kind::Text(value::locale),
            "",
            "Order of texts in SORT ALPHA: always that of bytes.",
        )
        .inert(),
        row("ignore-warnings", TEXT, "", "Warnings to leave out at start.").inert(),
        row("availability-zone", Kind::Text(value::one_line), "", "The rack, room or zone of this node. Copies and voters are spread over zones."),
        row(
            "extended-redis-compatibility",
            BOOL,
            "no",
            "Name the server 'redis' wherever a client might look at it.",
        )
        .inert(),
        row(
            "oom-score-adj",
            Kind::Enum(&["no", "yes", "relative", "absolute"]),
            "no",
            "How likely the kernel is to end this process when the machine runs out of memory: its OOM \
             score is raised by the first value below (relative or yes), set to it (absolute), or left \
             alone (no).",
        ),
        row(
            "oom-score-adj-values",
            Kind::Words(value::oom_scores),
            "0 200 800",
            "For a primary, a replica and a child that saves, from -1000 to 1000: only the first matters here.",
        ),
        row(
            "disable-thp",
            BOOL,
            "yes",
            "Turn transparent huge pages off for this process: with them, each new page makes all \
             clients wait for milliseconds.",
        )
        .immutable(),
        row("server-cpulist", TEXT, "", "CPUs for the workers.").alias("server_cpulist").immutable().inert(),
        row("bio-cpulist", TEXT, "", "CPUs for background threads.").alias("bio_cpulist").immutable().inert(),
        row("aof-rewrite-cpulist", TEXT, "", "CPUs for rewriting the append-only file.")
            .alias("aof_rewrite_cpulist")
            .immutable()
            .inert(),
        row("bgsave-cpulist", TEXT, "", "CPUs for saving snapshots.")
            .alias("bgsave_cpulist")
            .immutable()
            .inert(),
        row("io-threads", Kind::Int { min: 1, max: 256 }, "1", "Threads for socket work; see workers.")
            .inert(),
        row("io-threads-do-reads", BOOL, "no", "Read in those threads too.").immutable().hidden().inert(),
        row("io-threads-always-active", BOOL, "no", "Keep those threads busy, for tests.").hidden().inert(),
        row(
            "min-io-threads-avoid-copy-reply",
            COUNT31,
            "7",
            "Threads from which on large texts are not copied.",
        )
        .hidden()
        .inert(),
        row(
            "min-string-size-avoid-copy-reply",
            COUNT31,
            "16384",
            "Bytes from which on a text is not copied.",
        )
        .hidden()
        .inert(),
        row(
            "min-string-size-avoid-copy-reply-threaded",
            COUNT31,
            "65536",
            "The same with threads for socket work.",
        )
        .hidden()
        .inert(),
        row("events-per-io-thread", COUNT31, "2", "Events that wake one more of those threads.")
            .hidden()
            .inert(),
        row(
            "prefetch-batch-max-size",
            Kind::Int { min: 0, max: 128 },
            "16",
            "Keys fetched ahead in a batch.",
        )
        .inert(),
        row("lookahead", ONE31, "16", "Commands of a pipeline that are parsed ahead.").inert(),
        row("watchdog-period", COUNT31, "0", "Milliseconds after which a stuck thread is reported.")
            .hidden()
            .inert(),
        row("use-exit-on-panic", BOOL, "no", "Exit instead of aborting on a failed check.").hidden().inert(),
        row("enable-debug-assert", BOOL, "no", "Check costly assertions.")
            .alias("debug-assert-enabled")
            .immutable()
            .hidden()
            .inert(),
        row("hash-seed", Kind::Text(value::seed), "", "Seed that orders SCAN alike on several nodes.")
            .change(Mutability::Startup)
            .inert(),
        row("debug-context", TEXT, "", "A note for crash reports.").hidden().inert(),
    ],
};

pub(super) const LOGGING: Group = Group {
    title: "Logging",
    rows: &[
        row(
            "loglevel",
            Kind::Enum(&["debug", "verbose", "notice", "warning", "nothing"]),
            "notice",
            "The least important message that is logged; nothing logs none.",
        ),
        row("logfile", TEXT, "", "File to log to, opened anew for each line; empty logs to standard output.")
            .immutable(),
        row("log-format", Kind::Enum(&["legacy", "logfmt", "json"]), "legacy", "Shape of a log line."),
        row(
            "log-timestamp-format",
            Kind::Enum(&["legacy", "iso8601", "milliseconds"]),
            "legacy",
            "Shape of a log line's time.",
        ),
        row(
            "hide-user-data-from-log",
            BOOL,
            "yes",
            "Keep keys, values and arguments out of the log, except what scripts and DEBUG LOG write there.",
        ),
        row("syslog-enabled", BOOL, "no", "Log to the system logger as well.").immutable(),
        row("syslog-ident", TEXT, "shoal", "Name in the system log.").immutable(),
        row(
            "syslog-facility",
            Kind::Enum(&[
                "user", "local0", "local1", "local2", "local3", "local4", "local5", "local6", "local7",
            ]),
            "local0",
            "Facility of the system log.",
        )
        .immutable(),
        row("crash-log-enabled", BOOL, "yes", "Log the stack when the process crashes.").inert(),
        row("crash-memcheck-enabled", BOOL, "yes", "Check the memory after a crash.").inert(),
    ],
};

pub(super) const SECURITY: Group = Group {
    title: "Security",
    rows: &[
        row(
            "requirepass",
            TEXT,
            "",
            "Password of the default user; empty asks for none. A memcached client logs in by setting any key to 'default PASSWORD'.",
        )
        .sensitive(),
        row("aclfile", TEXT, "", "File of ACL users, instead of 'user' lines in this one.").immutable(),
        row("acllog-max-len", COUNT63, "128", "Entries kept in ACL LOG."),
        row(
            "acl-pubsub-default",
            Kind::Enum(&["allchannels", "resetchannels"]),
            "resetchannels",
            "Channels a new user may use: all of them or none.",
        ),
        row(
            "enable-protected-configs",
            PROTECTION,
            "no",
            "Who may change dir and dbfilename by CONFIG SET: no, yes, or local connections only.",
        )
        .immutable(),
        row(
            "enable-debug-command",
            PROTECTION,
            "no",
            "Who may use DEBUG: no, yes, or local connections only.",
        )
        .immutable(),
        row(
            "enable-module-command",
            PROTECTION,
            "no",
            "Who may use MODULE: no, yes, or local connections only.",
        )
        .immutable()
        .inert(),
    ],
};

pub(super) const CLIENTS: Group = Group {
    title: "Clients and their limits",
    rows: &[
        row(
            "maxclients",
            Kind::Int { min: 1, max: u32::MAX as i64 },
            "10000",
            "Connections accepted at a time, both protocols together.",
        ),
        row(
            "maxmemory-clients",
            Kind::MemoryOrPercent,
            "0",
            "Memory all connections' buffers may take, in bytes or as a percentage of maxmemory, before the \
             largest are closed; 0 sets no limit.",
        ),
        row(
            "client-query-buffer-limit",
            Kind::Memory { min: 1 << 20, max: i64::MAX },
            "1gb",
            "The most a connection may send without completing a request.",
        ),
        row(
            "client-output-buffer-limit",
            Kind::OutputLimits,
            "normal 0 0 0 replica 256mb 64mb 60 pubsub 32mb 8mb 60",
            "Close a client whose pending replies pass the hard limit, or stay over the soft limit for so many \
             seconds; 0 sets no limit.",
        ),
        row(
            "proto-max-bulk-len",
            Kind::Memory { min: 1 << 20, max: i64::MAX },
            "512mb",
            "The longest single argument or value.",
        )
        .shared(),
        row(
            "tracking-table-max-keys",
            COUNT63,
            "1000000",
            "Keys remembered for CLIENT TRACKING; past it some are invalidated early. 0 sets no limit.",
        ),
    ],
};
