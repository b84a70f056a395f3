# What the topics of `tests/interop/run` share. Each starts with
#
#     source "$(dirname "${BASH_SOURCE[0]}")/lib.bash"
#
# and then runs in the repository's root, stops at the first failure, and has these variables:
#
#     RESTANTE    the program under test, which is also on PATH as `restante`
#     work        an empty folder that is removed at exit
#     cache       the topic's folder in the target directory, for what it installs
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
export RESTANTE=${RESTANTE:?run this through tests/interop/run}
export PYTHONDONTWRITEBYTECODE=1
cache=$(realpath -m "${CARGO_TARGET_DIR:-target}/interop/$(basename "$0" .sh)")
work=$(mktemp -d)
mkdir -p "$cache" "$work/bin"
ln -s "$RESTANTE" "$work/bin/restante"
export PATH="$work/bin:$PATH"

# The processes to stop at exit. Add your own with `stop_at_exit+=($!)`.
stop_at_exit=()
clean_up() {
    for process in "${stop_at_exit[@]}"; do
        kill "$process" 2>/dev/null && wait "$process" 2>/dev/null || true
    done
    rm -rf "$work"
}
trap clean_up EXIT

fail() {
    echo "$0: $*" >&2
    exit 1
}

install_debian_packages() {
    command -v apt-get >/dev/null || fail "install these packages, then run it again: $*"
    local as_root=()
    [ "$(id -u)" = 0 ] || as_root=(sudo)
    "${as_root[@]}" apt-get update -qq
    "${as_root[@]}" env DEBIAN_FRONTEND=noninteractive \
        apt-get -o DPkg::Lock::Timeout=300 install -y -qq --no-install-recommends "$@"
}

# need_program PROGRAM [PACKAGE...]: installs the Debian packages, by default PROGRAM, unless PROGRAM is on PATH.
need_program() {
    command -v "$1" >/dev/null && return
    [ $# = 1 ] || shift
    install_debian_packages "$@"
}

# need_chromium: installs Chromium if there is none, and exports its path as CHROMIUM.
need_chromium() {
    command -v chromium chromium-browser google-chrome google-chrome-stable >/dev/null || install_debian_packages chromium
    CHROMIUM=$(command -v chromium chromium-browser google-chrome google-chrome-stable | sed -n 1p)
    export CHROMIUM
}

# need_python PIP_ARGUMENT...: installs packages into the topic's virtual environment, and puts that on PATH.
need_python() {
    python3 -c 'import ensurepip, venv' 2>/dev/null || install_debian_packages python3 python3-venv
    [ -x "$cache/venv/bin/pip" ] || python3 -m venv "$cache/venv"
    "$cache/venv/bin/pip" install --quiet --disable-pip-version-check "$@"
    export PATH="$cache/venv/bin:$PATH"
}

# need_node PACKAGE@VERSION...: installs npm packages, so that scripts in `$work` can import them.
need_node() {
    need_program npm nodejs npm
    npm install --prefix "$cache" --loglevel error --no-audit --no-fund --ignore-scripts --save-exact "$@" >/dev/null
    ln -sfn "$cache/node_modules" "$work/node_modules"
    export PATH="$cache/node_modules/.bin:$PATH"
}

# free_ports COUNT: prints that many unused ports, separated by commas. They are below the ephemeral range, so that no
# outgoing connection takes one before its server starts.
free_ports() {
    local port=$((20000 + RANDOM % 9000)) found=()
    while [ ${#found[@]} -lt "$1" ]; do
        port=$((port + 1))
        (exec 3<>"/dev/tcp/127.0.0.1/$port") 2>/dev/null || found+=("$port")
    done
    (IFS=, && echo "${found[*]}")
}

# start_cluster SERVERS [OPTION...]: runs `restante cluster` until exit, and waits until it is ready. Exports
# RESTANTE_SERVERS, and the first server's URL as RESTANTE_URL. Its output is in `$work/cluster.log`.
start_cluster() {
    local ports port cluster
    need_program curl
    ports=$(free_ports "$1")
    "$RESTANTE" cluster --ports "$ports" --data "$work/data-$ports" "${@:2}" >"$work/cluster.log" 2>&1 &
    cluster=$!
    stop_at_exit+=("$cluster")
    for port in ${ports//,/ }; do
        local deadline=$((SECONDS + 60))
        until curl --silent --fail --output /dev/null "http://127.0.0.1:$port/health/ready"; do
            kill -0 "$cluster" 2>/dev/null && [ $SECONDS -lt $deadline ] || fail "no cluster: $(cat "$work/cluster.log")"
            sleep 0.1
        done
    done
    export RESTANTE_SERVERS="127.0.0.1:${ports//,/,127.0.0.1:}" RESTANTE_URL="http://127.0.0.1:${ports%%,*}"
}
