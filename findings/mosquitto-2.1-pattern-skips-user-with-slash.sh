#!/usr/bin/env bash
# With `pattern write sensors/%u/value`, Mosquitto 2.0.20 lets the user `site/ann` publish to `sensors/site/ann/value`, and
# 2.1.2 refuses it. So an upgrade takes their own topics from users with such names. Needs Debian's apt-get and micromamba.
#
# Output seen:
#   2.0.20: ann allowed, site/ann allowed; 2.1.2: ann allowed, site/ann refused
set -euo pipefail

expected="2.0.20: ann allowed, site/ann allowed; 2.1.2: ann allowed, site/ann refused"

directory=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null; wait; rm -rf "$directory"' EXIT
cd "$directory"
micromamba create --yes --quiet --prefix "$directory/env" --channel conda-forge mosquitto=2.0.20 >/dev/null
PATH=$directory/env/bin:$directory/env/sbin:$PATH

# 2.1.2 is unpacked from Debian 14, with the libraries of that release.
mkdir -p lists/partial archives/partial
touch status
mirror=$(apt-get indextargets --no-release-info --format '$(REPO_URI)' | grep -v security | sed -n 1p)
echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror forky main" >sources.list
apt=(apt-get -qq -o Dir::Etc::sourcelist="$PWD/sources.list" -o Dir::Etc::sourceparts=- -o Dir::State="$PWD" -o Dir::Cache="$PWD"
    -o Dir::State::status="$PWD/status" -o Debug::NoLocking=1 -o Acquire::Languages=none -o APT::Sandbox::User="$(id -un)")
"${apt[@]}" update
"${apt[@]}" install -y --download-only --no-install-recommends 'mosquitto=2.1.2-*'
for package in archives/*.deb; do dpkg --extract "$package" debian; done
libraries=$PWD/debian/usr/lib/$(uname -m)-linux-gnu
/sbin/ldconfig -n "$libraries"

old=$((20000 + RANDOM % 9000))
new=$((old + 1))
echo 'pattern write sensors/%u/value' >acl
for port in $old $new; do
    printf 'user root\nlistener %s 127.0.0.1\nallow_anonymous true\nacl_file acl\n' $port >$port.conf
done
mosquitto -c $old.conf 2>/dev/null &
"$libraries"/ld-linux* --library-path "$libraries" debian/usr/sbin/mosquitto -c $new.conf 2>/dev/null &
sleep 2

publish() {
    case $(mosquitto_pub -h 127.0.0.1 -p "$1" -V 5 -q 1 -u "$2" -t "sensors/$2/value" -m 1 2>&1) in
    "") echo "$2 allowed" ;;
    *"Publish 1 failed: Not authorized"*) echo "$2 refused" ;;
    *) echo "$2 failed" ;;
    esac
}
seen="2.0.20: $(publish $old ann), $(publish $old site/ann); 2.1.2: $(publish $new ann), $(publish $new site/ann)"
echo "$seen"
[ "$seen" = "$expected" ] || { echo "the behaviour has changed; expected: $expected" >&2; exit 1; }
