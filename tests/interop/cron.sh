# Compares the occurrences of cron expressions with those of croniter and cron-parser.
source "$(dirname "${BASH_SOURCE[0]}")/lib.bash"
need_python croniter==8.0.1 python-dateutil==4.0.0 tzdata==2026.6
# cron-parser uses the zone data of Node.js, which must be from 2024 or later.
need_node cron-parser@5.10.7 luxon@3.7.2
cp tests/interop/cron/next.mjs "$work"

# This profile reuses the dependencies that `tests/slow` has built.
cargo build --quiet --profile checked --example next_occurrences
python3 tests/interop/cron/compare.py "${CARGO_TARGET_DIR:-target}/checked/examples/next_occurrences" "$work/next.mjs"
