# shellcheck shell=bash
# The start of the tools that compare a Tandem cluster with Valkey. Source it in the repository's root.
source tools/lib.sh
target="$(mkdir -p "${CARGO_TARGET_DIR:-target}" && cd "${CARGO_TARGET_DIR:-target}" && pwd)"
PATH="$PATH:$target/tools/bin"

# run_python FILE ARGUMENT...: builds the binaries in TANDEM_PROFILE, and runs FILE with --build.
run_python() {
    local profile=${TANDEM_PROFILE:-dev}
    need_compilers
    need python3 "apt install python3-venv" || skip "python3 is missing"
    if [ "$profile" = dev ]; then
        build_lightly --quiet -p tandem-certs --bins
    else
        cargo build --locked --profile "$profile" --quiet -p tandem -p tandem-certs --bins
    fi
    PYTHONPATH=tools/interop.d/shared \
        exec python3 -B "$1" --build "$target/${profile/#dev/debug}" "${@:2}"
}
