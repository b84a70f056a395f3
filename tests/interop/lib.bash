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

# need_conda PACKAGE=VERSION...: installs programs from conda-forge into the topic's folder, and puts them on PATH.
need_conda() {
    local prefix
    prefix=$cache/conda-$(echo "$*" | cksum | cut -d' ' -f1)
    if [ ! -e "$prefix/complete" ]; then
        command -v micromamba >/dev/null || fail "install micromamba, then run it again; it installs: $*"
        rm -rf "$prefix"
        micromamba create --yes --quiet --prefix "$prefix" --channel conda-forge "$@"
        touch "$prefix/complete"
    fi
    # Before the system's programs, but after the virtual environment and the program under test.
    export PATH="$work/bin:$cache/venv/bin:$prefix/bin:$PATH"
}

# need_node PACKAGE@VERSION...: installs npm packages, so that scripts in `$work` can import them.
need_node() {
    need_program npm nodejs npm
    npm install --prefix "$cache" --loglevel error --no-audit --no-fund --ignore-scripts --save-exact "$@" >/dev/null
    ln -sfn "$cache/node_modules" "$work/node_modules"
    export PATH="$cache/node_modules/.bin:$PATH"
}

# build_python_client: lints and builds the Python client's wheel into `$work/packages`. All topics share one build.
# Set PYTHON_WHEEL to test that file instead.
build_python_client() {
    mkdir -p "$work/packages"
    if [ -n "${PYTHON_WHEEL:-}" ]; then
        cp "$PYTHON_WHEEL" "$work/packages"
        return
    fi
    (
        # PyO3 is compiled again if the interpreter changes, so the build has its own environment. The crate has its own
        # workspace and an unoptimized profile, so it shares no build with the servers.
        cache=$(dirname "$cache")/python-wheel
        need_python "$(grep '^maturin==' clients/python/requirements-dev.txt)"
        cd clients/python
        # Clippy's driver lints the crate while it compiles it, which saves a second pass over the dependencies.
        CARGO_TARGET_DIR=$cache/target RUSTC_WORKSPACE_WRAPPER=$(command -v clippy-driver) \
            maturin build --quiet --locked --profile dev --compatibility linux --out "$work/packages" -- -D warnings
    )
}

# pack_typescript_client: builds the npm tarball into `$work/packages`. All topics share one build.
pack_typescript_client() {
    need_program npm nodejs npm
    local build
    tar --exclude node_modules --exclude dist --exclude build --exclude 'typescript/LICENSE-*' --mtime @0 --sort name \
        -cf "$work/typescript.tar" clients/typescript LICENSE-*
    build=$(dirname "$cache")/npm-tarball/$(sha256sum <"$work/typescript.tar" | cut -c-16)
    if [ ! -e "$build/complete" ]; then
        rm -rf "$(dirname "$build")"
        mkdir -p "$build"
        tar -C "$build" -xf "$work/typescript.tar"
        (
            cd "$build/clients/typescript"
            npm ci --loglevel error --no-audit --no-fund --ignore-scripts --prefer-offline >/dev/null
            npm pack --loglevel error --pack-destination "$build" >/dev/null
        )
        touch "$build/complete"
    fi
    mkdir -p "$work/packages"
    cp "$build"/*.tgz "$work/packages"
}

# isolated COMMAND...: runs a program in a network namespace that has only a loopback. With a PID namespace, the kernel also
# stops everything that it has started when it ends.
isolated() {
    local unshare=(unshare --net --pid --fork --kill-child --mount-proc)
    [ "$(id -u)" = 0 ] || unshare+=(--map-root-user)
    "${unshare[@]}" "$@"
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

# unpack_debian_packages PACKAGE...: unpacks packages into `$cache/root`, because installing them would start services.
unpack_debian_packages() {
    [ -e "$cache/root/$1.done" ] && return
    command -v apt-get >/dev/null || fail "this test needs apt-get to fetch these packages: $*"
    local folder package
    folder=$(mktemp -d -p "$work")
    # The second attempt has fresh package lists.
    (cd "$folder" && apt-get download -qq "$@" 2>/dev/null) || { install_debian_packages && (cd "$folder" && apt-get download -qq "$@"); }
    for package in "$folder"/*.deb; do
        dpkg --extract "$package" "$cache/root"
    done
    touch "$cache/root/$1.done"
}

# start_proxy haproxy|nginx|caddy A,B,C: runs the file in deploy/proxies until exit, in front of three servers
# (HOST:PORT), which need `--trusted-proxies 127.0.0.1` and may start later. Only addresses and paths are changed. Exports
#
#     PROXY_URL       https://localhost:PORT
#     PROXY_NATIVE    localhost:PORT for the native protocol over TLS; empty for Caddy
#     PROXY_CA        the file with the CA of the proxy's certificate
start_proxy() {
    local dir=$work/$1 https native a b c
    IFS=, read -r https native <<<"$(free_ports 2)"
    IFS=, read -r a b c <<<"$2"
    "$RESTANTE" init --servers a=localhost --dir "$dir" >/dev/null
    cp "$dir/servers/a/server.pem" "$dir/proxy.crt"
    cp "$dir/servers/a/server.key" "$dir/proxy.key"
    cat "$dir/proxy.crt" "$dir/proxy.key" >"$dir/proxy.pem"
    local localize=(sed -e "s|10.0.0.1:8080|$a|; s|10.0.0.2:8080|$b|; s|10.0.0.3:8080|$c|; s|/etc/ssl/restante|$dir|g")
    case $1 in
    haproxy)
        PATH=$PATH:/usr/sbin
        need_program haproxy
        native=$https
        "${localize[@]}" -e "s|bind :443|bind 127.0.0.1:$https|" deploy/proxies/haproxy.cfg >"$dir/config"
        haproxy -db -n 500 -f "$dir/config" >"$dir/log" 2>&1 &
        ;;
    nginx)
        unpack_debian_packages nginx libnginx-mod-stream
        # The build's own folders and log are in /var.
        local folders=$(printf "%s_temp_path $dir/temp; " client_body proxy fastcgi uwsgi scgi)
        "${localize[@]}" -e "s|listen 443|listen 127.0.0.1:$https|; s|listen 8443|listen 127.0.0.1:$native|" \
            -e "s|/usr/lib/nginx|$cache/root&|; s|^http {|& access_log off; $folders|" deploy/proxies/nginx.conf >"$dir/config"
        "$cache/root/usr/sbin/nginx" -e stderr -c "$dir/config" -g "daemon off; master_process off; pid $dir/pid;" >"$dir/log" 2>&1 &
        ;;
    caddy)
        unpack_debian_packages caddy
        native=
        # Caddy would also listen on port 80, and on a fixed port for administration.
        printf '{\n\tadmin off\n\tauto_https disable_redirects\n\tdefault_bind 127.0.0.1\n}\n' >"$dir/config"
        "${localize[@]}" -e "s|mq.example.com:443|localhost:$https|" deploy/proxies/Caddyfile >>"$dir/config"
        HOME=$dir XDG_CONFIG_HOME=$dir XDG_DATA_HOME=$dir \
            "$cache/root/usr/bin/caddy" run --adapter caddyfile --config "$dir/config" >"$dir/log" 2>&1 &
        ;;
    *) fail "unknown proxy: $1" ;;
    esac
    local proxy=$! deadline=$((SECONDS + 60))
    stop_at_exit+=("$proxy")
    until (exec 3<>"/dev/tcp/127.0.0.1/$https") 2>/dev/null; do
        kill -0 "$proxy" 2>/dev/null && [ $SECONDS -lt $deadline ] || fail "$1 did not start: $(cat "$dir/log")"
        sleep 0.1
    done
    export PROXY_URL=https://localhost:$https PROXY_NATIVE=${native:+localhost:$native} PROXY_CA=$dir/server-ca.pem
}
