# shellcheck shell=bash
# Debian hosts under systemd-nspawn. Source it as PID 1 of new mount, network and cgroup namespaces.
# A host has an overlay of the image as its disk, a port on a bridge, and a cgroup. This shell is
# the workstation.

hosts=(node-1 node-2 node-3 node-4 app-1)
declare -A supervisors

# create_hosts IMAGE
create_hosts() {
    local host address disk number=10
    mount -t tmpfs -o mode=755 tmpfs /run
    mount -t cgroup2 cgroup2 /sys/fs/cgroup
    ip link set lo up
    ip link add lan up type bridge
    ip address add 10.0.0.1/24 dev lan
    echo "127.0.0.1 localhost" >/run/hosts
    for host in "${hosts[@]}"; do
        address=10.0.0.$((++number))
        echo "$address $host" >>/run/hosts
        ip netns add "$host"
        ip link add "$host" master lan type veth peer name eth0 netns "$host"
        ip -n "$host" address add "$address/24" dev eth0
        ip -n "$host" link set eth0 up
        ip -n "$host" link set lo up
    done
    mount --bind /run/hosts /etc/hosts
    for host in "${hosts[@]}"; do
        disk=/run/disks/$host
        mkdir -p "$disk"{,.upper,.work}
        mount -t overlay -o "lowerdir=$1,upperdir=$disk.upper,workdir=$disk.work" overlay "$disk"
        # Debian's installer maps a host's own name to loopback.
        sed "s/.* $host$/127.0.1.1 $host/" /run/hosts >"$disk/etc/hosts"
        echo "$host" >"$disk/etc/hostname"
        tr -d - </proc/sys/kernel/random/uuid >"$disk/etc/machine-id"
        : >"$disk/etc/resolv.conf"
        # apt's daily jobs would take its lock.
        ln -s /dev/null "$disk/etc/systemd/system/timers.target"
    done
}

# eventually COMMAND...: retries COMMAND for up to a minute.
eventually() {
    local deadline=$((SECONDS + 60))
    until "$@" >/run/attempt.log 2>&1; do
        ((SECONDS < deadline)) || { cat /run/attempt.log && echo "timed out: $*" && return 1; }
        sleep 0.1
    done
}

# The process ID of a host's systemd.
init_of() { pgrep --parent "${supervisors[$1]}" --exact systemd; }

# on HOST COMMAND...: like ssh, runs a shell command in root's home directory.
on() {
    local init
    init=$(init_of "$1") || return
    nsenter --target "$init" --all env -i --chdir=/root HOME=/root PATH=/usr/sbin:/usr/bin \
        sh -ec "${*:2}"
}

# boot HOST...
boot() {
    local host cgroup
    for host; do
        ip link set "$host" up
        cgroup=$(mktemp -d "/sys/fs/cgroup/$host.XXXX")
        (
            echo $BASHPID >"$cgroup/cgroup.procs"
            exec systemd-nspawn --boot --directory "/run/disks/$host" --register=no --keep-unit \
                --network-namespace-path "/run/netns/$host" --resolv-conf=off --timezone=off \
                --link-journal=no --console=read-only
        ) &>>"/run/disks/$host.console" &
        supervisors[$host]=$!
    done
    for host; do eventually on "$host" systemctl is-active multi-user.target; done
}

# Disconnects a host, and kills all its processes at once.
cut_power() {
    ip link set "$1" down
    kill -KILL "$(init_of "$1")"
    wait "${supervisors[$1]}" || true
}

# save_logs DIRECTORY
save_logs() {
    local host
    for host in "${!supervisors[@]}"; do
        cp "/run/disks/$host.console" "$1"
        chroot "/run/disks/$host" journalctl --directory /var/log/journal >"$1/$host.log" || true
    done
}
