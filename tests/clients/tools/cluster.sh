# shellcheck shell=bash
# redis-cli against three nodes: following redirections, and as a cluster's administrator.
set -euo pipefail
read -r first second third <<<"$CLUSTER_PORTS"
failed=0
check() { # what, expected, got
    if [ "$2" != "$3" ]; then
        echo "FAILED $1: expected '$2', got '$3'"
        failed=1
    fi
}
holds() { # what, pattern, text
    if ! grep -Eq -- "$2" <<<"$3"; then
        echo "FAILED $1: no '$2' in: $3"
        failed=1
    fi
}
await_status() { # what, pattern
    local status
    for _ in $(seq 600); do
        status=$(redis-cli -p "$third" cluster status)
        if grep -Eq -- "$2" <<<"$status"; then break; fi
        sleep 0.1
    done
    holds "$1" "$2" "$status"
}
configure() { # redirect, view
    for port in $first $second $third; do
        redis-cli -p "$port" config set redirect "$1" cluster-view "$2" >/dev/null
    done
}
trap 'configure forward standalone' EXIT

for redirect in forward moved; do
    configure $redirect cluster
    redis-cli -p "$first" flushall >/dev/null
    for i in $(seq 30); do
        check "$redirect: set k$i" OK "$(redis-cli -c -p "$second" set "k$i" "$i" | tail -1)"
        check "$redirect: get k$i" "$i" "$(redis-cli -c -p "$third" get "k$i" | tail -1)"
    done
    holds "$redirect: --cluster check" 'All 16384 slots covered' "$(redis-cli --cluster check 127.0.0.1:"$first" 2>&1)"
    holds "$redirect: --cluster info" ' 30 keys in ' "$(redis-cli --cluster info 127.0.0.1:"$second" 2>&1)"
    holds "$redirect: --cluster call" "127.0.0.1:$second: PONG" "$(redis-cli --cluster call 127.0.0.1:"$first" ping 2>&1)"
done
without=$(redis-cli -p "$first" set k1 x; redis-cli -p "$second" set k1 x; redis-cli -p "$third" set k1 x)
holds 'without -c' 'MOVED 12706 127.0.0.1:' "$without"
holds 'one of them serves it' 'OK' "$without"

configure forward cluster
report=$(redis-cli --cluster check 127.0.0.1:"$first" 2>&1)
holds 'one shard: each key counts once' ' 30 keys in 1 ' "$report"
holds 'one shard: the nodes agree' 'All nodes agree' "$report"
check 'one shard: a plain client sees all keys' 30 "$(redis-cli -p "$second" dbsize)"

# Administrators.
configure forward standalone
id=$(redis-cli -p "$second" cluster myid)
holds 'what draining would do' 'dry run, nothing is changed: ' "$(redis-cli -p "$first" cluster drain "$id" dryrun)"
check 'moving' OK "$(redis-cli -p "$first" cluster move 0-127 "$id")"
await_status 'what was moved is there' 'placed by hand: 2 partitions, 2 of them there'
check 'the plan has it back' OK "$(redis-cli -p "$third" cluster rebalance)"
# The next suite finds the cluster at rest.
await_status 'nothing moves' '0 with fewer, 0 moving'
exit $failed
