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

# skip REASON: exits with 3, because third-party software is unavailable. .ci/run reports the reason.
skip() {
    echo "skipped: $1" >&2
    exit 3
}

# build ARGUMENT...: an optimized `cargo build` into proof/, for tools that need speed. With
# TANDEM_PROFILE=dev, the simulator, the mutants and the model checker share one build: Cargo would
# otherwise compile the pure crates once for each of their feature sets.
build() {
    if [ "${TANDEM_PROFILE:-}" = dev ] && [[ " $* " =~ \ tandem-(simulate|model)\  ]]; then
        set -- -p tandem-simulate -p tandem-model --features tandem-simulate/planted
    fi
    cargo build --locked --profile proof --quiet "$@"
}

# build_lightly ARGUMENT...: an unoptimized `cargo build` into debug/, for all other tools. With
# TANDEM_PROFILE=dev, it shares the build of tools/test instead.
build_lightly() {
    [ "${TANDEM_PROFILE:-}" = dev ] || set -- --config .cargo/unoptimised.toml "$@"
    cargo build --locked --features "$test_features" -p tandem "$@"
}
