#!/bin/sh
# Usage: setup.sh [download | build] [all | mqtt]
#
# Downloads the peers and builds the load generator, or does only the named step. Without `all`, the load generator
# supports Restante, the floor, NATS and Redis. `all` adds RabbitMQ, etcd and Mosquitto. `mqtt` adds only Mosquitto
# and Restante over MQTT.
#
# Everything is written to $PEERS_HOME (default: `peers` in the temporary directory). Nothing is installed on the
# system. Needs Debian (apt-get and dpkg), micromamba and cargo.
set -eu
here=$(cd "$(dirname "$0")" && pwd)
home=${PEERS_HOME:-${TMPDIR:-/tmp}/peers}
download=true build=true features=
for argument; do
  case $argument in
    download) build=false ;;
    build) download=false ;;
    all | mqtt) features=$argument ;;
    *) sed -n '2,/^set/s/^# \{0,1\}//p' "$0" >&2; exit 2 ;;
  esac
done
mkdir -p "$home/bin"
home=$(cd "$home" && pwd)

# Unpacks NATS, etcd, Mosquitto and protoc (for the etcd client) from Debian 14, using private apt lists.
download_debian() {
  [ ! -x "$home/bin/mosquitto" ] || return 0
  apt=$home/apt
  mkdir -p "$apt/lists/partial" "$apt/cache/archives/partial"
  : >"$apt/status"
  # shellcheck disable=SC2016
  mirror=$(apt-get indextargets --no-release-info --format '$(REPO_URI)' | grep -v security | head -1)
  echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror forky main" >"$apt/sources.list"
  set -- -qq -o Dir::Etc::sourcelist="$apt/sources.list" -o Dir::Etc::sourceparts=- -o Dir::State::lists="$apt/lists" \
    -o Dir::State::status="$apt/status" -o Dir::State::extended_states="$apt/extended" -o Dir::Cache="$apt/cache" \
    -o Debug::NoLocking=1 -o Acquire::Languages=none -o APT::Sandbox::User="$(id -un)"
  apt-get "$@" update
  apt-get "$@" install -y --download-only --no-install-recommends \
    nats-server etcd-server mosquitto protobuf-compiler libprotobuf-dev
  for package in "$apt"/cache/archives/*.deb; do dpkg -x "$package" "$home/debian"; done
  rm -rf "$apt"
  ln -sf "$home/debian/usr/sbin/nats-server" "$home/debian/usr/bin/etcd" "$home/bin/"
  # These two need the shared libraries of their Debian release.
  libraries=$home/debian/usr/lib/$(uname -m)-linux-gnu
  /sbin/ldconfig -n "$libraries"
  for program in bin/protoc sbin/mosquitto; do
    printf '#!/bin/sh\nexec "%s" --library-path "%s" "%s" "$@"\n' \
      "$(ls "$libraries"/ld-linux*)" "$libraries" "$home/debian/usr/$program" >"$home/bin/${program#*/}"
    chmod +x "$home/bin/${program#*/}"
  done
}

# download_conda DIRECTORY PACKAGE=VERSION
download_conda() {
  [ -x "$home/conda/$1/bin/${2%=*}" ] ||
    MAMBA_ROOT_PREFIX="$home/mamba" micromamba create -y -q -p "$home/conda/$1" -c conda-forge "$2"
}

if $download; then
  download_debian
  download_conda redis redis-server=8.8.0
  [ "$features" != all ] || download_conda rabbit rabbitmq-server=4.2.5
fi
if $build; then
  PROTOC="$home/bin/protoc" PROTOC_INCLUDE="$home/debian/usr/include" CARGO_TARGET_DIR="$home/target" \
    cargo build --release --manifest-path "$here/Cargo.toml" --features "$features"
fi
echo "ready in $home"
