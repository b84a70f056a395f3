#!/usr/bin/env bash
# cron-parser 5.10.7: in America/Nuuk the clocks skip from 23:00 to midnight on 2024-03-30. A search that starts after 23:00
# on the day before leaves out all of March 30, so the daily `0 9 * * *` loses a run. From an hour earlier it finds that run.
#
# Output seen, with Node.js 20:
#   after 2024-03-29T22:10-02:00: 2024-03-30T09:00-02:00
#   after 2024-03-29T23:10-02:00: 2024-03-31T09:00-01:00
set -euo pipefail

expected="after 2024-03-29T22:10-02:00: 2024-03-30T09:00-02:00
after 2024-03-29T23:10-02:00: 2024-03-31T09:00-01:00"

directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
cd "$directory"
npm install --prefix . --loglevel error --no-audit --no-fund --ignore-scripts cron-parser@5.10.7 luxon@3.7.2 >/dev/null

seen=$(node --input-type=module <<'END'
import { CronExpressionParser } from "cron-parser";
import { DateTime } from "luxon";

function show(expression, tz, after) {
  let outcome;
  try {
    const next = CronExpressionParser.parse(expression, { tz, currentDate: new Date(after) }).next();
    outcome = DateTime.fromMillis(next.getTime(), { zone: tz }).toFormat("yyyy-MM-dd'T'HH:mmZZ");
  } catch (error) {
    outcome = error.message;
  }
  console.log(`after ${after}: ${outcome}`);
}

show("0 9 * * *", "America/Nuuk", "2024-03-29T22:10-02:00");
show("0 9 * * *", "America/Nuuk", "2024-03-29T23:10-02:00");
END
)
echo "$seen"
[ "$seen" = "$expected" ] || { echo "the behaviour has changed; expected: $expected" >&2; exit 1; }
