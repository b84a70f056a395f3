"""The steps of `.ci/run`.

A run is as short as it can be if no core is ever idle. Tests with real servers mostly wait, so several run at once.
Work that does not depend on real time uses the cores meanwhile, at a priority that does not slow those servers down.
"""

import subprocess

from schedule import Pool, Step

# What the other steps wait for.
FIRST = Pool("first", slots=2)
# Tests with real servers.
SERVERS = Pool("servers", slots=3)
BACKGROUND = Pool("background", slots=2, niceness=19)

CLIENT_DEPENDENCIES = """
packages=$(cargo tree -p restante-client --no-default-features -e normal,build --prefix none --format '{p}' |
    cut -d' ' -f1,2 | sort -u | wc -l)
echo "restante-client pulls in $packages packages; the limit is 60"
[ "$packages" -le 60 ]
"""

SHARED_BUILD = """
built=$(cargo build --bin restante 2>&1) || { echo "$built"; exit 1; }
echo "$built"
if [[ $built == *Compiling* ]]; then
    echo "cargo run does not share the build of cargo test: a dev-dependency enables a feature of one of these crates."
    echo "Enable that feature in sim/Cargo.toml too."
    exit 1
fi
"""

# These start before the other topics, so that none of them is left running alone at the end.
LONGEST_TOPICS = ["python", "typescript", "workers", "celery"]


def all_steps() -> list[Step]:
    """Returns the steps. Within a pool, the first one that is ready starts first."""
    topics = subprocess.check_output(["tests/interop/run", "--list"], text=True).split()
    topics = LONGEST_TOPICS + [topic for topic in topics if topic not in LONGEST_TOPICS]
    return [
        Step("checked-build", FIRST, "tests/slow --build"),
        Step("format", FIRST, "cargo fmt --all --check"),
        Step("runner-tests", FIRST, "python3 -m unittest discover --start-directory .ci/runner"),
        Step("client-dependencies", FIRST, CLIENT_DEPENDENCIES),
        # Advisories need the RustSec database from the network, so `.ci/nightly` checks them.
        Step("licenses", FIRST, ".ci/deny licenses bans sources"),
        Step("docs", FIRST, ".ci/docs"),
        Step("dev-build", FIRST, "cargo test --no-run"),
        Step("shared-build", FIRST, SHARED_BUILD, needs=("dev-build",)),
        Step("cargo-test", FIRST, "cargo test", needs=("dev-build",)),
        Step("processes", SERVERS, "tests/slow --processes", needs=("checked-build",)),
        *(Step(f"interop-{it}", SERVERS, f"tests/interop/run {it}", needs=("checked-build",)) for it in topics),
        Step("deterministic", BACKGROUND, "tests/slow --deterministic", needs=("checked-build",)),
        # With a target directory of its own, the lint holds no lock that a test waits for.
        Step("lint", BACKGROUND, 'CARGO_TARGET_DIR="$CARGO_TARGET_DIR/lint" .ci/lint'),
        Step("slow-unit-tests", BACKGROUND, "tests/slow --unit", needs=("dev-build",)),
    ]
