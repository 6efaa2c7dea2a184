# shellcheck shell=bash
# tools/lib.sh: what the scripts of this folder have in common; they source it.

rustup="install rustup from https://rustup.rs"
compiler="a C compiler (apt install build-essential)"

# need TOOL HOW-TO-GET-IT: fails if TOOL is not installed.
need() {
    command -v "$1" >/dev/null && return
    echo "tools/${0##*/} lacks '$1': $2" >&2
    return 1
}

# need_compilers: fails if there is no Rust or no C, which the cryptography library needs.
need_compilers() { need cargo "$rustup and $compiler" && need cc "$rustup and $compiler"; }

# skip REASON: exits with 3, because third-party software is unavailable. .ci/run reports the reason.
skip() {
    echo "skipped: $1" >&2
    exit 3
}

# build ARGUMENT...: builds as cargo does, for tools that need speed, into proof/. With
# TANDEM_PROFILE=dev the simulator, the planted bugs and the model checker share one build: cargo
# would otherwise compile the main crate once for each of their feature sets.
build() {
    if [ "${TANDEM_PROFILE:-}" = dev ] && [[ " $* " =~ \ tandem-(simulate|model)\  ]]; then
        set -- -p tandem-simulate -p tandem-model --features tandem-simulate/planted
    fi
    cargo build --locked --profile proof --quiet "$@"
}

# build_lightly ARGUMENT...: the same for all other tools, into debug/, without optimisation. With
# TANDEM_PROFILE=dev it shares the build of tools/test instead.
build_lightly() {
    [ "${TANDEM_PROFILE:-}" = dev ] || set -- --config .cargo/unoptimised.toml "$@"
    cargo build --locked --features tandem/hooks,tandem/mutants -p tandem "$@"
}
