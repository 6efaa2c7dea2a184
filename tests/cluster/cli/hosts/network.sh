#!/usr/bin/env bash
# Sourced by the shell that runs the guides, in private namespaces. Defines `ssh` and `scp`, which
# reach mock hosts. Each host has its own network, /etc, /usr/bin and /var/lib.
mocks=$(dirname "${BASH_SOURCE[0]}")
hosts=(node-1 node-2 node-3 node-4 app-1 backup-1 old-shop old-blog)

mount -t tmpfs tmpfs /run
mkdir -p /run/hosts /run/programs /run/systemd hosts home/.cargo/bin work
mount --bind hosts /run/hosts
mount --rbind /usr/bin /run/programs
ln -s "$(command -v tandem)" home/.cargo/bin/tandem
HOME=$PWD/home
cd work || exit

ip link add bridge type bridge
ip address add 10.77.0.254/24 dev bridge
ip link set bridge up
for index in "${!hosts[@]}"; do
    echo "10.77.0.$((index + 1)) ${hosts[index]}"
done >/run/names
cat /run/names - <<<"127.0.0.1 localhost" >/run/hosts-file
mount --bind /run/hosts-file /etc/hosts

while read -r address host; do
    root=/run/hosts/$host
    mkdir -p "$root"/{bin,etc/systemd/system,lib,home,systemd/system}
    ln -s /run/programs/* "$root/bin"
    cp --remove-destination "$mocks"/{systemctl,journalctl,runuser,timedatectl,poweroff,redis-cli} "$root/bin"
    # The namespace has only one user.
    for program in groupadd useradd chown; do
        rm -f "$root/bin/$program"
        printf '#!/bin/sh\n' >"$root/bin/$program"
        chmod +x "$root/bin/$program"
    done
    cp /etc/hosts "$root/etc/hosts"
    echo "hosts: files" >"$root/etc/nsswitch.conf"
    ip netns add "$host"
    ip link add "$host" type veth peer name eth0 netns "$host"
    ip link set "$host" master bridge up
    ip -n "$host" address add "$address/24" dev eth0
    ip -n "$host" link set eth0 up
    ip -n "$host" link set lo up
done </run/names

# ssh root@HOST COMMAND...
ssh() {
    local host=${1#root@}
    shift
    # shellcheck disable=SC2016 # The host's shell expands the variables.
    nsenter --net="/run/netns/$host" unshare --mount sh -ec '
        cd "/run/hosts/$0"
        mount --bind systemd /run/systemd
        mount --bind lib /var/lib
        mount --bind etc /etc
        mount --bind bin /usr/bin
        cd home
        PATH=/usr/bin:/usr/sbin exec sh -c "$1"' "$host" "$*"
}

# scp FILE... root@HOST:
scp() {
    local target=${*: -1}
    target=${target#root@}
    cp "${@:1:$#-1}" "/run/hosts/${target%:}/home"
}
