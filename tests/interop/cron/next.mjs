// Answers the same input as crates/calendar/examples/next_occurrences.rs, with cron-parser.
import { readFileSync } from "node:fs";
import { CronExpressionParser } from "cron-parser";

for (const line of readFileSync(0, "utf8").split("\n").filter(Boolean)) {
  const [expression, tz, after, count] = line.split("\t");
  try {
    const dates = CronExpressionParser.parse(expression, { tz, currentDate: new Date(Number(after)) });
    console.log(Array.from({ length: Number(count) }, () => dates.next().getTime()).join(" "));
  } catch (error) {
    console.log(`error: ${error.message}`);
  }
}
