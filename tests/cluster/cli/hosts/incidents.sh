#!/usr/bin/env bash
# Sourced by the shell that runs docs/runbook.md. Adds to the mock hosts what the transcripts in
# ../incidents need to cause an incident and to observe it. The directory has the preload libraries.
libraries=$PWD
# shellcheck disable=SC2034 # The test and the transcripts use it.
printed=$PWD/printed
# shellcheck source=tests/cluster/cli/hosts/network.sh
source "$(dirname "${BASH_SOURCE[0]}")/network.sh"
# A loaded machine must not fail a command that has the default timeout.
export TANDEM_TIMEOUT=60s

# install_on HOST BUNDLE
install_on() {
    scp ~/.cargo/bin/tandem "bundles/$2.sh" "root@$1:" && ssh "root@$1" sh "$2.sh" tandem
}

# start_cluster [SETTING]: three small nodes and the namespace shop. SETTING is a line of [cluster].
start_cluster() {
    tandem setup node-1 node-2 node-3 --workers 1 &&
        sed -i "s/^key_sets = .*/key_sets = 12\n${1:-}/" cluster.toml && tandem setup &&
        install_on node-1 node-1 && install_on node-2 node-2 && install_on node-3 node-3 &&
        tandem wait --ready --timeout 60s && tandem namespace create shop --size 20GiB >shop.url
}

# preload HOST: the host's units get a slow disk while it has /etc/slow-disk, and a shifted wall
# clock while it has /etc/clock-shift. Must precede its installation.
preload() {
    mkdir -p "/run/hosts/$1/etc/preload"
    cp "$libraries"/*.so "/run/hosts/$1/etc/preload"
    cat >"/run/hosts/$1/etc/environment" <<END
LD_PRELOAD=/etc/preload/clock.so:/etc/preload/slow_disk.so
CLOCK_FILE=/etc/clock-shift
SLOW_DISK_FILE=/etc/slow-disk
END
}

# crash HOST/UNIT...: all are stopped first, so that none notices the failure of another.
crash() {
    local unit pid pids=()
    for unit; do pids+=("$(cat "/run/hosts/${unit%/*}/systemd/tandem-${unit#*/}.pid")"); done
    kill -STOP "${pids[@]}" && kill -KILL "${pids[@]}" || return
    for pid in "${pids[@]}"; do tail --pid "$pid" --sleep-interval 0.05 -f /dev/null; done
}

# curl -s HOST:PORT/PATH: a stand-in, because the tests do not require curl.
curl() (
    local address=${2%%/*}
    exec 3<>"/dev/tcp/${address%:*}/${address#*:}" || exit
    printf 'GET /%s HTTP/1.1\r\nHost: %s\r\nConnection: close\r\n\r\n' "${2#*/}" "$address" >&3
    sed '1,/^\r$/d' <&3
)

# metric NAME VALUE: whether a metaserver has a sample that matches these regular expressions.
metric() {
    local host samples
    for host in node-1 node-2 node-3 node-4; do
        ip -n "$host" link show eth0 | grep -q 'state UP' || continue
        samples+=$(curl -s "$host:9700/metrics" 2>/dev/null | grep -E "^tandem_$1[ {]")$'\n'
    done
    echo "$samples"
    grep -qE " ($2)(\.0)?$" <<<"$samples"
}

# says TEXT COMMAND...: whether a command prints this regular expression, whatever its exit code.
says() {
    local output
    output=$("${@:2}" 2>&1)
    echo "$output"
    grep -qE -- "$1" <<<"$output"
}

# Whether every process runs, every key set has its replicas, and the shop has its key.
is_healthy() {
    tandem status --exit-code --timeout 5s >status.txt && cat status.txt &&
        grep -q '^tolerated failures: 1 host' status.txt &&
        ! grep -qE '^(s[0-9]+ +i[0-9]+ +(dead|suspected|stopped)|[0-9] +missing)' status.txt &&
        says '^hello$' tandem get greeting --namespace shop
}

# damage SERVER TEXT: changes a byte of each table's copy of TEXT, in place.
damage() {
    local table offset
    for table in $(tables_with "$@"); do
        offset=$(grep -aobm 1 "$2" "$table" | head -n 1)
        printf '?' | dd of="$table" bs=1 seek="${offset%%:*}" conv=notrunc status=none || return
    done
    [ -n "$offset" ]
}

# tables_with SERVER TEXT
tables_with() {
    grep -rla "$2" "/run/hosts/node-$1/lib/tandem/server-$1"/worker-*/store/keyspaces/1/tables
}

# to_source COMMAND: prints the reply of the Redis server on old-shop.
to_source() (
    exec 3<>/dev/tcp/old-shop/6379 && printf '%s\r\n' "$*" >&3 && head -n 1 <&3
)
