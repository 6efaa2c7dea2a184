# shellcheck shell=bash disable=SC2034 # The scripts that source this file use the variables.
# tools/lib.sh: functions and settings that the scripts in this directory share.

rustup="install rustup from https://rustup.rs"
compiler="a C compiler (apt install build-essential)"
# The crates in src/ that do no I/O. tests/tidy/crate_graph.rs has the same list.
pure_crates=(collections protocol session replication metaserver store)
# Tests and development builds enable the same features, so that they can share one build.
test_features=tandem/hooks,tandem/mutants

# usage SCRIPT: prints the comment at the top of SCRIPT.
usage() { sed -n '2,${/^#/!q;s/^# \{0,1\}//p}' "$1"; }

# need TOOL REMEDY: fails if TOOL is not installed.
need() {
    command -v "$1" >/dev/null && return
    echo "$0 needs '$1': $2" >&2
    return 1
}

# need_compilers: fails without Rust, or without the C compiler that the cryptography library needs.
need_compilers() { need cargo "$rustup and $compiler" && need cc "$rustup and $compiler"; }

# use_installed_node: prefers the Node.js of .ci/install, if that had to install one.
use_installed_node() { PATH=$(realpath -m "${CARGO_TARGET_DIR:-target}/tools/nodejs/bin"):$PATH; }

# need_node: fails without Node.js 26 or later, or without npm.
need_node() {
    local remedy="install Node.js 26 from https://nodejs.org, or run .ci/install interop"
    need node "$remedy" && need npm "$remedy" || return
    [ "$(node --print 'parseInt(process.versions.node)')" -ge 26 ] && return
    echo "$0 cannot use Node.js $(node --version): $remedy" >&2
    return 1
}

# skip REASON: exits with 3, because third-party software is unavailable. .ci/run reports the reason.
skip() {
    echo "skipped: $1" >&2
    exit 3
}

# cargo_for_tests ARGUMENT...: runs cargo for tools/test, and for the tools that share its build.
# Incremental state makes an optimized build slower, so it needs CARGO_INCREMENTAL=1.
cargo_for_tests() {
    CARGO_INCREMENTAL="${CARGO_INCREMENTAL:-0}" RUSTC_WORKSPACE_WRAPPER="$PWD/.cargo/rustc-for-tests" \
        cargo "$@"
}

# build ARGUMENT...: an optimized `cargo build` into proof/, for tools that need speed.
build() { cargo build --locked --profile proof --quiet "$@"; }

# build_simulator ARGUMENT...: builds the simulator's commands, and sets `profile` to their
# directory. The simulator links the sidecar, so a second build takes longer than a short run. With
# TANDEM_PROFILE=dev it shares the build of tools/test instead, and runs more slowly.
build_simulator() {
    if [ "${TANDEM_PROFILE:-}" = dev ]; then
        profile=debug
        build_lightly --quiet -p tandem-simulate --features tandem-simulate/planted
    else
        profile=proof
        build -p tandem-simulate "$@"
    fi
}

# build_lightly ARGUMENT...: an unoptimized `cargo build` into debug/, for all other tools. With
# TANDEM_PROFILE=dev, it shares the build of tools/test instead.
build_lightly() {
    [ "${TANDEM_PROFILE:-}" = dev ] || set -- --config .cargo/unoptimised.toml "$@"
    cargo_for_tests build --locked --features "$test_features" -p tandem "$@"
}
