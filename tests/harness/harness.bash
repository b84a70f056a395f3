# Starts Restante servers for the tests that are written in Bash. A script that sources this file stops at the first failure,
# stops its servers at exit, shows their logs if it has failed, and has these variables:
#
#     RESTANTE    the program under test, which is also on PATH as `restante`; it is built if the variable is not set
#     work        an empty folder that is removed at exit
#
# The Python programs that the script runs can import `harness`. For example:
#
#     start_cluster 3
#     restante queue create jobs
set -Eeuo pipefail
harness=$(realpath "$(dirname "${BASH_SOURCE[0]}")")

fail() {
    echo "$0: $*" >&2
    exit 1
}

if [ -z "${RESTANTE:-}" ]; then
    # This profile shares its build with `tests/slow`.
    RESTANTE=$(cd "$harness/../.." && cargo build --profile checked --bin restante &&
        realpath "${CARGO_TARGET_DIR:-target}/checked/restante")
fi
command -v "$RESTANTE" >/dev/null || fail "$RESTANTE is not a program; set RESTANTE to the path of a build"
RESTANTE=$(realpath "$(command -v "$RESTANTE")")
[ -z "${PYTHON_WHEEL:-}" ] || PYTHON_WHEEL=$(realpath "$PYTHON_WHEEL")
work=$(mktemp -d)
# A script reserves a port with a link in this folder, which is named after the port and leads to the script's `work`.
reserved_ports=${TMPDIR:-/tmp}/restante-ports-$UID
mkdir -p "$work/bin" "$reserved_ports"
ln -s "$RESTANTE" "$work/bin/restante"
export RESTANTE PATH="$work/bin:$PATH" PYTHONPATH=$harness PYTHONDONTWRITEBYTECODE=1

# The processes to stop at exit. Add your own with `stop_at_exit+=($!)`.
stop_at_exit=()
# The process id and the log file of each program that `start_program` has started, by its name.
declare -gA pids=() logs=()

clean_up() {
    local status=$? process link
    [ $status = 0 ] || [ ${#logs[@]} = 0 ] || tail --verbose --lines 20 "${logs[@]}" >&2 || true
    for process in "${stop_at_exit[@]}" "${pids[@]}"; do
        kill "$process" 2>/dev/null && wait "$process" 2>/dev/null || true
    done
    for link in "$reserved_ports"/*; do
        [ "$(readlink "$link")" != "$work" ] || rm "$link"
    done
    rm -rf "$work"
}
trap clean_up EXIT
trap 'echo "${BASH_SOURCE[0]:-$0}:$LINENO: \`$BASH_COMMAND\` exited with status $?" >&2' ERR

# wait_until COMMAND...: repeats a command until it succeeds, for at most `$timeout_seconds`, by default 60.
wait_until() {
    local deadline=$((SECONDS + ${timeout_seconds:-60}))
    until "$@" >"$work/last-attempt" 2>&1; do
        [ $SECONDS -lt $deadline ] || fail "timed out waiting until \`$*\` succeeds: $(cat "$work/last-attempt")"
        sleep 0.1
    done
}

is_listening() {
    (exec 3<>"/dev/tcp/127.0.0.1/$1") 2>/dev/null
}

# free_ports COUNT: reserves that many unused ports until exit, and prints them, separated by commas. The ports are above those of
# the other harnesses and of `restante` itself, and below the ephemeral range, so that no outgoing connection takes one.
free_ports() {
    local port found=()
    while [ ${#found[@]} -lt "$1" ]; do
        port=$((30000 + RANDOM % 2700))
        if ! is_listening $port && ln -sn "$work" "$reserved_ports/$port" 2>/dev/null; then
            found+=("$port")
        fi
    done
    (IFS=, && echo "${found[*]}")
}

# start_program NAME COMMAND...: runs a program in the background until exit, with its output in `$work/NAME.log`.
start_program() {
    logs[$1]=$work/$1.log
    # A program that had this name may still run.
    [ -z "${pids[$1]:-}" ] || stop_at_exit+=("${pids[$1]}")
    "${@:2}" >>"${logs[$1]}" 2>&1 &
    pids[$1]=$!
}

# kill_programs NAME...: sends SIGKILL to programs, and waits until they have exited.
kill_programs() {
    local name
    for name in "$@"; do
        [ -n "${pids[$name]:-}" ] || fail "no program named $name is running; these are: ${!pids[*]}"
        kill -KILL "${pids[$name]}" 2>/dev/null || true
    done
    for name in "$@"; do
        wait "${pids[$name]}" 2>/dev/null || true
        unset "pids[$name]"
    done
}

# start_server NAME [OPTION...]: runs `restante serve` as the program NAME. Does not wait until it is ready.
start_server() {
    start_program "$1" "$RESTANTE" serve "${@:2}"
}

# wait_until_ready: waits until every server in RESTANTE_SERVERS accepts sends.
wait_until_ready() {
    local address
    for address in ${RESTANTE_SERVERS//,/ }; do
        wait_until "$RESTANTE" health --ready --address "$address"
    done
}

# start_cluster COUNT [OPTION...]: runs `restante cluster` as the program `cluster`, and waits until it is ready. Exports
# RESTANTE_SERVERS, and the first server's URL as RESTANTE_URL. If ADMIN_TOKEN is set, the cluster requires authentication, and
# that is the administrator's token. To kill single servers, use `init_cluster` instead.
start_cluster() {
    local ports auth=()
    ports=$(free_ports "$1")
    if [ -n "${ADMIN_TOKEN:-}" ]; then
        auth=(RESTANTE_AUTH=true "RESTANTE_ADMIN_TOKEN_HASH=$(printf %s "$ADMIN_TOKEN" | sha256sum | cut -d' ' -f1)")
    fi
    start_program cluster env "${auth[@]}" "$RESTANTE" cluster --ports "$ports" --data "$work/data-$ports" "${@:2}"
    export RESTANTE_SERVERS="127.0.0.1:${ports//,/,127.0.0.1:}" RESTANTE_URL="http://127.0.0.1:${ports%%,*}"
    wait_until_ready
    # The cluster installs the token once it is ready.
    [ -z "${ADMIN_TOKEN:-}" ] || RESTANTE_TOKEN=$ADMIN_TOKEN wait_until "$RESTANTE" user list
}

# init_cluster NAME,... [OPTION...]: writes the files of `restante init` to `$work/cluster`, for servers on free ports. Exports
# RESTANTE_SERVERS. A test may edit the files before it calls `start_initialized_cluster`. The cluster requires TLS and
# authentication: export RESTANTE_CONTEXTS=$work/cluster/admin.toml to use the CLI as its administrator.
init_cluster() {
    local name address members='' addresses=''
    for name in ${1//,/ }; do
        address=127.0.0.1:$(free_ports 1)
        members+=,$name=$address
        addresses+=,$address
    done
    "$RESTANTE" init --servers "${members#,}" --dir "$work/cluster" "${@:2}" >/dev/null
    export RESTANTE_SERVERS=${addresses#,}
}

# start_initialized_cluster: starts the servers of `init_cluster`, each as the program of its name, and waits
# until they are ready.
start_initialized_cluster() {
    local folder
    for folder in "$work"/cluster/servers/*; do
        start_server "$(basename "$folder")" --config "$folder/restante.toml"
    done
    wait_until_ready
}
