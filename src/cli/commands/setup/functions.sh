#!/bin/sh
# Written by `tandem setup`. It contains private keys: delete it from the host after use.
#
#   sh BUNDLE [PACKAGE]    as root; PACKAGE is Tandem's Debian package or the tandem binary
#
# Installs the package and this host's files, and starts the services that do not run yet. Running
# it again updates the files, and restarts nothing.
set -eu
umask 022

fail() {
    echo "$0: $1" >&2
    exit 1
}

# prepare [PACKAGE]: installs the package, and creates the user.
prepare() {
    [ $# -le 1 ] || fail "expected one package, but got: $*"
    [ "$(id -u)" -eq 0 ] || fail "run this script as root"
    [ -d /run/systemd/system ] || fail "this host does not run systemd"
    if [ $# -eq 1 ]; then
        [ -f "$1" ] || fail "there is no file $1"
        case $1 in
            # A new machine often runs its automatic upgrades, which hold the lock. The package may
            # be another build of the installed version, or an older version in a rollback.
            *.deb)
                DEBIAN_FRONTEND=noninteractive apt-get -o DPkg::Lock::Timeout=300 install --yes \
                    --reinstall --allow-downgrades "$(realpath "$1")" </dev/null
                ;;
            *) install_binary "$1" ;;
        esac
    fi
    [ -x /usr/bin/tandem ] || fail "/usr/bin/tandem is missing; run: sh $0 PACKAGE"
    getent group tandem >/dev/null || groupadd --system tandem
    getent passwd tandem >/dev/null ||
        useradd --system --gid tandem --no-create-home --home-dir /nonexistent \
            --shell /usr/sbin/nologin tandem
    make_directory /etc/tandem
    # The other units hide this directory only if it exists when they start.
    make_directory /etc/tandem/archiver
}

install_binary() {
    install -m 755 "$1" /usr/bin/tandem.new
    case $(/usr/bin/tandem.new --version </dev/null || true) in
        "tandem "*) mv -f /usr/bin/tandem.new /usr/bin/tandem ;;
        *) rm /usr/bin/tandem.new && fail "$1 is not a tandem binary that runs on this host" ;;
    esac
}

make_directory() {
    [ -d "$1" ] || { mkdir -m 750 "$1" && chown root:tandem "$1"; }
}

# claim_host CLUSTER HOST: refuses to give a host the identity of another one.
claim_host() {
    marker=/etc/tandem/bundle
    if [ -f $marker ] && [ "$(cat $marker)" != "$1 $2" ]; then
        fail "this bundle is for $1 $2, but this host has that of $(cat $marker). To reuse the host, \
disable its services, and delete /etc/tandem and /var/lib/tandem. To rename it, delete only $marker"
    fi
    put $marker "$1 $2"
}

# check_ca FILE CERTIFICATE...: refuses to replace the files of a cluster by those of another CA. In a
# rotation, the old and the new list have a CA in common.
check_ca() {
    file=$1
    [ -f "$file" ] || return 0
    shift
    for certificate; do
        case $(cat "$file") in *"$certificate"*) return 0 ;; esac
    done
    fail "this bundle has another CA than $file, so it belongs to another cluster. Use the directory \
in which you have set this cluster up. To switch to the other cluster, delete that file"
}

# put FILE TEXT: replaces a file atomically. Only root and the user tandem can read it.
put() {
    make_directory "$(dirname "$1")"
    (umask 077 && printf '%s' "$2" >"$1.new")
    case $1 in
        *.key) chown tandem:tandem "$1.new" ;;
        *) chown root:tandem "$1.new" && chmod 640 "$1.new" ;;
    esac
    sync "$1.new"
    mv -f "$1.new" "$1"
}

# keep_only DIRECTORY NAME...: deletes the other files of a directory.
keep_only() {
    directory=$1
    shift
    for file in "$directory"/*; do
        case " $* " in *" ${file##*/} "*) ;; *) rm -f "$file" ;; esac
    done
}

# put_settings FILE MANAGED DEFAULTS: an existing file keeps everything but the managed variables.
put_settings() {
    others=$3
    [ ! -f "$1" ] || others=$(sed "$(printf '%s\n' "$2" | sed 's|\([^=]*=\).*|/^\1/d|')" "$1")
    put "$1" "$(printf '%s\n%s' "$2" "$others")
"
}

# put_unit NAME TEXT: installs a unit, unless the package has it. An earlier bundle's copy would hide
# the package's unit.
put_unit() {
    copy=/etc/systemd/system/$1
    header="# Installed by a bundle of tandem setup."
    if [ ! -f "/usr/lib/systemd/system/$1" ]; then
        printf '%s\n%s' "$header" "$2" >"$copy"
    elif [ -f "$copy" ] && [ "$(head -n 1 "$copy")" = "$header" ]; then
        # `systemctl enable` does not correct the links to the copy.
        find /etc/systemd/system -lname "$copy" -exec ln -sf "/usr/lib/systemd/system/$1" {} \;
        rm "$copy"
    fi
}

# On a host whose metaserver has moved elsewhere.
remove_metaserver() {
    if [ -f /etc/tandem/certs/meta.key ]; then
        systemctl disable --quiet --now tandem-meta.service
        rm /etc/tandem/certs/meta.key /etc/tandem/certs/meta.pem
        echo "tandem-meta.service is stopped and disabled"
    fi
}

# On a host that no longer has a node sidecar.
remove_node_sidecar() {
    if [ -f /etc/tandem/sidecar/node-sidecar.tls.key ]; then
        systemctl disable --quiet --now tandem-sidecar@node-sidecar.service
        rm -f /etc/tandem/sidecar/node-sidecar.* /etc/tandem/sidecar/client-node-sidecar.*
        echo "tandem-sidecar@node-sidecar.service is stopped and disabled"
    fi
}

# Tandem requests socket buffers of 4 MiB. A container may not allow this, which only costs throughput.
raise_socket_buffers() {
    for limit in rmem_max wmem_max; do
        if [ "$(cat /proc/sys/net/core/$limit 2>/dev/null || echo 4194304)" -lt 4194304 ] &&
            { echo 4194304 >/proc/sys/net/core/$limit; } 2>/dev/null; then
            mkdir -p /etc/sysctl.d
            echo "net.core.$limit = 4194304" >>/etc/sysctl.d/60-tandem.conf
        fi
    done
}

# start UNIT: a unit that fails is disabled, because systemd would restart it forever. A sidecar would
# then take the port of a Redis server as soon as that server restarts.
start() {
    systemctl daemon-reload
    if ! systemctl enable --quiet --now "$1"; then
        systemctl disable --quiet --now "$1" ||
            fail "$1 did not start, and may keep trying; run: systemctl disable --now $1"
        fail "$1 did not start, and is now disabled. Correct the cause (see: journalctl -u $1), and \
run this script again"
    fi
    echo "$1 is running"
}
