# shellcheck shell=bash
# checks.sh IMAGE PACKAGE LOGS: the checks of `tools/interop systemd`.
#
# Goal: the units, the maintainer scripts and the bundles do what docs/deploy.md and
# tools/packaging/README.md say.
# Method: one cluster goes through all checks in order. node-3 and node-4 get the plain binary, and
# the other hosts get the package.
set -eEu -o pipefail
image=$1 package=$2 logs=$3
source tools/interop.d/systemd/hosts.sh
node_sidecar=tandem-sidecar@node-sidecar

# prints PATTERN COMMAND...: fails unless COMMAND succeeds, and its output matches the glob.
prints() {
    local found
    found=$("${@:2}") || { echo "$found" && return 1; }
    # shellcheck disable=SC2053 # The pattern is a glob.
    [[ $found == $1 ]] || { echo "${*:2}: expected '$1', but got '$found'" && return 1; }
}

# unit HOST UNIT PROPERTY...: prints the values of the properties on one line.
unit() {
    local property
    for property in "${@:3}"; do on "$1" systemctl show --value -p "$property" "$2"; done | xargs
}

# bundle HOST NAME [PACKAGE]
bundle() {
    cp "bundles/$2.sh" "${@:3}" "/run/disks/$1/root"
    on "$1" sh "$2.sh" "${@:3}"
}

ready() { tandem wait --ready --timeout 60s; }
redis() { on app-1 redis-cli -e --no-auth-warning --cacert ca.pem -u "$@"; }
processes() { for n in 1 2 3; do on node-$n pgrep --parent 1 --uid tandem; done; }

# The data is intact, and a script executor works, through the sidecar of HOST.
serves() {
    prints hello redis "${url/node-1/$1}" eval "\"return redis.call('get', KEYS[1])\"" 1 greeting
}

check_deploy() {
    tandem setup node-1 node-2 node-3 --sidecars
    bundle node-1 node-1 tandem.deb
    bundle node-2 node-2 tandem.deb
    bundle node-3 node-3 tandem
    ready
    bundle app-1 sidecar-app tandem.deb
    bundle app-1 archiver
    url=$(tandem namespace create shop --size 1GiB)
    cp certs/ca.pem /run/disks/app-1/root
    eventually prints OK redis "$url" set greeting hello
    for n in 1 2 3; do eventually serves node-$n; done
    local_url=${url/rediss/redis}
    eventually prints hello redis "${local_url/node-1:6378/127.0.0.1}" get greeting
    eventually on app-1 tandem admin verify-backup /var/lib/tandem-archive
    # The sidecar started before the archiver had an administrator's key.
    on app-1 nsenter --mount --target "$(unit app-1 tandem-sidecar@app MainPID)" \
        test ! -e /etc/tandem/archiver/admin-archiver.key
    prints "serving as s1.*" unit node-1 tandem-server@1 StatusText
}

check_crash() {
    for name in tandem-server@1 tandem-meta $node_sidecar; do
        on node-1 kill -KILL "$(unit node-1 "$name" MainPID)"
        eventually prints "running 1" unit node-1 "$name" SubState NRestarts
        ready
    done
    eventually serves node-1
}

check_stop_and_start() {
    on node-2 systemctl stop tandem-server@2
    prints "inactive success" unit node-2 tandem-server@2 ActiveState Result
    prints "*server 2: stopped gracefully*" tandem status
    serves node-2
    # The root directory of a new disk belongs to root.
    on node-2 "cd /var/lib/tandem; rm -r server-2; mkdir -p server-2/lost+found"
    on node-2 systemctl start tandem-server@2
    ready
    on node-3 systemctl restart tandem-server@3 $node_sidecar
    ready
    before=$(processes)
    on node-3 systemctl reload tandem-server@3 tandem-meta
    eventually serves node-3
    prints "$before" processes
}

check_invalid_configuration() {
    on node-3 "echo invalid >>/etc/tandem/cluster.toml"
    on node-3 "echo OPTIONS=--invalid >>/etc/tandem/sidecar/node-sidecar.env"
    for name in $node_sidecar tandem-server@3 tandem-meta; do
        on node-3 "! systemctl restart $name"
        prints "failed 2 0" unit node-3 "$name" SubState ExecMainStatus NRestarts
    done
    prints "*is now disabled*" on node-3 "! sh node-3.sh 2>&1"
    prints "failed disabled" unit node-3 $node_sidecar ActiveState UnitFileState
    on node-3 sed -i /invalid/d /etc/tandem/sidecar/node-sidecar.env
    bundle node-3 node-3
    ready
}

check_upgrade() {
    dpkg-deb --raw-extract tandem.deb newer
    sed -i '/^Version:/s/$/+1/' newer/DEBIAN/control
    dpkg-deb -Znone --build newer newer.deb
    before=$(processes)
    on node-1 chmod 710 /etc/tandem
    for n in 1 2 3; do bundle node-$n node-$n newer.deb; done
    prints 710 on node-1 stat -c %a /etc/tandem
    prints "*/lib/systemd/*" unit node-3 tandem-meta FragmentPath
    prints "" on node-3 find /etc/systemd/system -xtype l -name "'tandem-*'"
    # A server can start a script executor although its binary has been replaced.
    for n in 1 2 3; do
        server=$(unit node-$n tandem-server@$n MainPID)
        on node-$n "pgrep --parent $server | xargs -r kill -KILL"
    done
    eventually serves node-1
    tandem admin restart --rolling
    prints "$before" processes
    for name in tandem-server@1 tandem-meta; do
        prints /usr/bin/tandem on node-1 readlink "/proc/$(unit node-1 "$name" MainPID)/exe"
    done
    serves node-1
}

check_rollback() {
    bundle node-2 node-2 tandem.deb
    prints "$(dpkg-deb --field tandem.deb Version)" on node-2 "dpkg-query -Wf '\${Version}' tandem"
    # The package also replaces a plain binary that was installed over it.
    on node-2 install /bin/false /usr/bin/tandem
    bundle node-2 node-2 tandem.deb
    on node-2 tandem --version
}

check_power_loss() {
    cut_power node-3
    eventually serves node-1
    boot node-3
    on node-3 "for name in tandem-meta tandem-server@3; do systemctl is-active \$name; done"
    ready
    eventually serves node-3
    prints running on node-3 systemctl is-system-running --wait
}

check_stop_cluster() {
    tandem admin stop-cluster
    for n in 1 2 3; do
        for name in tandem-server@$n tandem-meta; do
            eventually prints "dead success" unit node-$n "$name" SubState Result
        done
    done
    for n in 3 2 1; do on node-$n systemctl start tandem-server@$n tandem-meta; done
    ready
    eventually serves node-2
}

check_replace() {
    cut_power node-1
    tandem setup --replace node-1=node-4
    bundle node-4 node-4 tandem
    for n in 2 3; do on node-$n sh <bundles/node-$n.sh; done
    for name in sidecar-app archiver; do on app-1 sh <bundles/$name.sh; done
    ready
    eventually prints "*tolerated failures: 1 host*" tandem status
    eventually serves node-4
}

check_remove_and_purge() {
    on node-2 apt-get remove --yes tandem
    on node-2 "! pgrep --uid tandem"
    serves node-3
    bundle node-2 node-2 tandem.deb
    ready
    for host in app-1 node-3; do
        on $host "apt-get purge --yes tandem; ! pgrep --uid tandem"
        prints "" on $host "find /etc/systemd -name 'tandem-*'; systemctl --failed --no-legend"
    done
    on node-3 "id tandem; ls /etc/tandem/cluster.toml /etc/tandem/certs/ca.pem /var/lib/tandem/*"
}

create_hosts "$image"
dpkg-deb --extract "$package" /run/package
PATH=/run/package/usr/bin:$PATH
mkdir /run/workstation
cd /run/workstation
cp "$package" tandem.deb
cp /run/package/usr/bin/tandem .
boot "${hosts[@]}"

# A failed command ends the shell, while its output still goes to the log.
exec 3>&2
trap '[ $? = 0 ] || { save_logs "$logs"; tail -n 20 "$logs/checks.log" >&3; }' EXIT
trap 'echo "failed in ${FUNCNAME[*]}, from lines ${BASH_LINENO[*]}" >&2' ERR
for check in deploy crash stop_and_start invalid_configuration upgrade rollback power_loss \
    stop_cluster replace remove_and_purge; do
    begun=$SECONDS
    printf '%-24s' $check
    "check_$check" &>>"$logs/checks.log"
    echo "ok  $((SECONDS - begun)) s"
done
