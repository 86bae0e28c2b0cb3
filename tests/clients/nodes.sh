# shellcheck shell=bash
# Starts the servers of one group of suites, each in an empty directory under $room, and exports their ports. Sourced by `run`.
: "${work:?}"
servers=()

# A port that nobody listens on and that no other group of this run gets. It lies below those that the system gives to clients.
free_port() {
    local port
    while :; do
        port=$((12000 + RANDOM % 20000))
        if ! listens "$port" && mkdir "$work/port$port" 2>/dev/null; then break; fi
    done
    echo "$port"
}

listens() { (exec 3<>"/dev/tcp/127.0.0.1/$1") 2>/dev/null; }

# All but the one that a suite is meant to kill.
all_are_running() {
    local pid
    for pid in "${servers[@]}"; do
        [ "$pid" = "${VICTIM_PID:-}" ] || kill -0 "$pid" 2>/dev/null || { echo "a server is gone"; return 1; }
    done
}

eventually() { # command...
    local until=$((SECONDS + 60))
    until "$@"; do
        all_are_running || return
        if [ $SECONDS -ge $until ]; then
            echo "never: $*"
            return 1
        fi
        sleep 0.05
    done
}

serve() { # name command...
    mkdir "${room:?}/$1"
    (cd "$room/$1" && exec "${@:2}") >"$room/$1.log" 2>&1 &
    servers+=($!)
    # Or the shell would report its end.
    disown $!
}

# An authority, and a certificate that nodes and clients share, as docs/tls.md has it.
certificates() (
    mkdir "$TLS_FILES" && cd "$TLS_FILES" &&
        openssl req -x509 -newkey rsa:2048 -nodes -days 2 -subj /CN=authority -addext keyUsage=critical,keyCertSign \
            -keyout ca.key -out ca.crt &&
        printf 'subjectAltName=DNS:localhost,IP:127.0.0.1\n' >names &&
        openssl req -newkey rsa:2048 -nodes -subj /CN=node -keyout node.key -out node.csr &&
        openssl x509 -req -in node.csr -CA ca.crt -CAkey ca.key -CAcreateserial -days 2 -extfile names -out node.crt &&
        chmod -R a+rX "$work"
)

one_node() {
    local tls=() port
    REDIS_PORT=$(free_port) MEMCACHED_PORT=$(free_port)
    export REDIS_PORT MEMCACHED_PORT PORTS=$REDIS_PORT MEMCACHED_PORTS=$MEMCACHED_PORT
    if command -v openssl >/dev/null; then
        TLS_PORT=$(free_port) MEMCACHED_TLS_PORT=$(free_port)
        export TLS_PORT MEMCACHED_TLS_PORT TLS_FILES=$room/tls
        certificates || return
        tls=(--tls-port "$TLS_PORT" --tls-cert-file "$TLS_FILES/node.crt" --tls-key-file "$TLS_FILES/node.key"
            --tls-ca-cert-file "$TLS_FILES/ca.crt")
    fi
    if [ "${AGAINST:-shoal}" = reference ]; then
        serve redis redis-server --port "$REDIS_PORT" --bind 127.0.0.1 --save '' "${tls[@]}"
        serve memcached memcached -p "$MEMCACHED_PORT" -U 0 -l 127.0.0.1 -u nobody
        if [ ${#tls[@]} -gt 0 ]; then
            serve memcached-tls memcached -p "$MEMCACHED_TLS_PORT" -U 0 -l 127.0.0.1 -u nobody -Z \
                -o "ssl_chain_cert=$TLS_FILES/node.crt,ssl_key=$TLS_FILES/node.key"
        fi
    else
        serve node "$SHOAL" --bind 127.0.0.1 --port "$REDIS_PORT" --memcached-port "$MEMCACHED_PORT" --cluster-port "$(free_port)" \
            --workers 2 "${tls[@]}" ${tls:+--memcached-tls-port "$MEMCACHED_TLS_PORT"}
    fi
    for port in "$REDIS_PORT" "$MEMCACHED_PORT" ${tls:+"$MEMCACHED_TLS_PORT"}; do
        eventually listens "$port" || return
    done
}

# Two nodes that share nothing but the Redis behind them.
two_proxies() {
    local ports=("$(free_port)" "$(free_port)") redis port
    redis=$(free_port)
    serve redis redis-server --port "$redis" --bind 127.0.0.1 --save ''
    for port in "${ports[@]}"; do
        serve "node$port" "$SHOAL" --bind 127.0.0.1 --port "$port" --memcached-port 0 --cluster-port "$(free_port)" --workers 1 \
            --upstream-mode proxy --upstream-timeout 60000 --upstream redis "127.0.0.1:$redis"
    done
    export PORTS="${ports[*]}"
    for port in "$redis" "${ports[@]}"; do
        eventually listens "$port" || return
    done
}

# Whether the node on this port knows that all three have their share, and that nothing moves any more.
has_settled() { # port
    [[ $(redis-cli -p "$1" cluster status) == *'of '[23]' copies each ('[23]' possible now); 0 with fewer, 0 moving'* ]] &&
        [ "$(redis-cli -p "$1" cluster status | grep -cE ' up +[1-9]')" = 3 ]
}

# No suite is about the time of a failover: with the longest lease, a busy machine gets no node taken for dead.
three_nodes() { # sharded: yes|no, [lease in ms]
    local ports=() memcached_ports=() spare_ports=() directives n port
    read -ra directives <<<"${DIRECTIVES:-}"
    for n in 0 1 2; do
        ports+=("$(free_port)")
        memcached_ports+=("$(free_port)")
        spare_ports+=("$(free_port)")
        serve "node$n" "$SHOAL" --bind 127.0.0.1 --port "${ports[n]}" --memcached-port "${memcached_ports[n]}" \
            --cluster-port "$(free_port)" --workers 1 --cluster-lease-time "${2:-5000}" --sharded "$1" \
            ${ports[1]:+--join "127.0.0.1:${ports[0]}"} "${directives[@]}"
        eventually listens "${ports[n]}" || return
    done
    export PORTS="${ports[*]}" CLUSTER_PORTS="${ports[*]}" MEMCACHED_PORTS="${memcached_ports[*]}"
    # For suites that set cluster-client-port.
    export SPARE_PORTS="${spare_ports[*]}"
    for port in "${ports[@]}"; do
        eventually has_settled "$port" || return
    done
}

# Of three nodes, makes the victim the one that Sentinel names to the clients of this machine.
doom_the_master() {
    local ports n
    read -ra ports <<<"$PORTS"
    VICTIM_PORT=$(redis-cli -p "${ports[0]}" sentinel get-master-addr-by-name mymaster | tail -n 1)
    for n in "${!ports[@]}"; do
        [ "${ports[n]}" != "$VICTIM_PORT" ] || export VICTIM_PORT VICTIM_PID=${servers[n]}
    done
    [ -n "${VICTIM_PID:-}" ]
}
