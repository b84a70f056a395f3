#!/usr/bin/env bash
# cron-parser 5.10.7: `next()` can return an instant before `currentDate`. In Pacific/Chatham the clocks go back from 03:45
# to 02:45. From the first 02:58 of that night, the next date of `0 * * * *` is 02:00, which was 58 minutes earlier. A day
# earlier it is 03:00.
#
# Output seen, with Node.js 20:
#   after 2024-04-06T02:58+13:45: 2024-04-06T03:00+13:45
#   after 2024-04-07T02:58+13:45: 2024-04-07T02:00+13:45
set -euo pipefail

expected="after 2024-04-06T02:58+13:45: 2024-04-06T03:00+13:45
after 2024-04-07T02:58+13:45: 2024-04-07T02:00+13:45"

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

show("0 * * * *", "Pacific/Chatham", "2024-04-06T02:58+13:45");
show("0 * * * *", "Pacific/Chatham", "2024-04-07T02:58+13:45");
END
)
echo "$seen"
[ "$seen" = "$expected" ] || { echo "the behaviour has changed; expected: $expected" >&2; exit 1; }
