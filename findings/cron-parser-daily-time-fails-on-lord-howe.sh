#!/usr/bin/env bash
# cron-parser 5.10.7: in Australia/Lord_Howe, the daily `0 9 * * *` has no next date across the night when the clocks go
# back by half an hour. `next()` raises an error instead, although 09:00 is hours away from the change. A day earlier it works.
#
# Output seen, with Node.js 20:
#   after 2024-04-05T12:00+11:00: 2024-04-06T09:00+11:00
#   after 2024-04-06T12:00+11:00: Invalid expression, loop limit exceeded
set -euo pipefail

expected="after 2024-04-05T12:00+11:00: 2024-04-06T09:00+11:00
after 2024-04-06T12:00+11:00: Invalid expression, loop limit exceeded"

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

show("0 9 * * *", "Australia/Lord_Howe", "2024-04-05T12:00+11:00");
show("0 9 * * *", "Australia/Lord_Howe", "2024-04-06T12:00+11:00");
END
)
echo "$seen"
[ "$seen" = "$expected" ] || { echo "the behaviour has changed; expected: $expected" >&2; exit 1; }
