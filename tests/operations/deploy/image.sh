# Run by `tests/operations/deploy/run image`: image.sh FOLDER
source tests/harness/harness.bash
folder=$1
buildah() { command buildah --root "$folder/storage" --runroot "$folder/run" --storage-driver vfs "$@"; }
export BUILDAH_ISOLATION=chroot
ip link set lo up

# What .dockerignore lets through must be a complete workspace.
mkdir -p "$folder"
printf 'FROM scratch\nCOPY . /\n' >"$folder/Context"
buildah build --quiet --file "$folder/Context" --output "$folder/build/src" . >/dev/null
(cd "$folder/build/src" && cargo metadata --locked --no-deps --format-version 1 >/dev/null)

install -D "$RESTANTE" "$folder/build/out/restante"
install -D -m 644 /etc/ssl/certs/ca-certificates.crt "$folder/build/etc/ssl/certs/ca-certificates.crt"
mkdir "$folder/build/out/empty"
sed -n '/^FROM scratch/,$p' deploy/Dockerfile >"$folder/Dockerfile"
buildah build --quiet --format docker --file "$folder/Dockerfile" --build-context "build=$folder/build" --tag restante "$folder/build/out"
container=$(buildah from restante)
config() { buildah inspect --type image --format "{{range .Docker.Config.$1}}{{.}} {{end}}" restante; }
read -ra start <<<"$(config Entrypoint) $(config Cmd)"
read -ra check <<<"$(config Healthcheck.Test)"

# A development build is linked dynamically, so it borrows this machine's libraries.
options=()
for library in $(ldd "$RESTANTE" 2>/dev/null | grep -o '/[^ ]*' || true); do
    options+=(--volume "$library:$library:ro")
done
inside() { buildah run "${options[@]}" "$@"; }

if inside "$container" -- "${start[@]}" 2>"$folder/log"; then exit 1; fi
grep -q 'without TLS and authentication' "$folder/log"
if inside "$container" -- "${check[@]:1}"; then exit 1; fi
echo "ok: it refuses to run unsecured by default, and the health check then fails"

start_program image inside --env RESTANTE_INSECURE=1 "$container" -- "${start[@]}"
timeout_seconds=120 wait_until inside "$container" -- "${check[@]:1}"
inside "$container" -- restante queue create jobs
inside "$container" -- restante queue send jobs hello
[ "$(ps -o uid= -C restante | xargs)" = 65532 ]
echo "ok: it serves as user 65532, and the health check passes"
